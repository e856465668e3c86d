// BullMQ adds jobs and runs them, until standard input ends.
//
// Arguments: `sentinel` and the ports of Sentinels, or `plain` and one port. Prints a line for each
// job that the worker has run. At the end it reports what was lost, and fails if anything was.

const { Queue, Worker } = require("bullmq");

const PATIENCE_MS = 90_000;

const [mode, ...ports] = process.argv.slice(2);
const servers = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const address = mode === "sentinel" ? { sentinels: servers, name: "main" } : servers[0];
const connection = { ...address, db: 1, maxRetriesPerRequest: null, retryStrategy: () => 100 };
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function main() {
  const [added, ran] = [[], new Set()];
  const work = async ({ data }) => {
    ran.add(data.number);
    console.log("progress");
  };
  // A job that was taken when the connection broke counts as stalled, and is run again.
  const recovery = { lockDuration: 10_000, stalledInterval: 1000, maxStalledCount: 1000 };
  const queue = new Queue("jobs", { connection });
  const worker = new Worker("jobs", work, { connection, runRetryDelay: 100, ...recovery });
  for (const emitter of [queue, worker]) emitter.on("error", ({ message }) => console.error(message));

  let isDone = false;
  process.stdin.on("end", () => (isDone = true)).resume();
  for (let number = 0; !isDone; number++) {
    // Some jobs wait across a failover.
    const options = { delay: number % 4 ? 0 : 1000, removeOnComplete: true };
    await queue.add("job", { number }, options).then(() => added.push(number), () => {});
    await pause(50);
  }

  const lost = () => added.filter((number) => !ran.has(number)).length;
  for (const start = Date.now(); lost() && Date.now() - start < PATIENCE_MS; ) await pause(100);
  console.log(`lost ${lost()} of ${added.length} jobs`);
  process.exit(lost() ? 1 : 0);
}

main();
