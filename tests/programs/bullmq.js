// BullMQ at the server at argv[2]: two workers do each job once, in the order and at the time that
// the job asks for.

const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const JOBS = 300;
const PATIENCE_MS = 60_000;

const connection = { port: Number(process.argv[2]), maxRetriesPerRequest: null };
const done = [];

async function work({ name, data, attemptsMade }) {
  if (name === "fails twice" && attemptsMade < 2) throw new Error("again");
  done.push(name);
  return data.number;
}

// Workers hand each job to a list. BLMOVE takes it to a second one, which a slow script drains. That
// script also locks keys of the queue, and must see no change in them.
async function runBesideSlowScripts() {
  const DRAIN = `
    local jobs, active = redis.call('LRANGE', KEYS[1], 0, -1), redis.call('LLEN', KEYS[2])
    local markers = redis.call('ZCARD', KEYS[3])
    for i = 1, 5e5 do end
    redis.call('DEL', KEYS[1])
    return {jobs, redis.call('LLEN', KEYS[2]) - active, redis.call('ZCARD', KEYS[3]) - markers}`;
  const [producer, mover, reaper] = [0, 1, 2].map(() => new Redis(connection));
  const queue = new Queue("slow", { connection });
  const worker = new Worker("slow", ({ name }) => producer.rpush("{out}new", name), { connection });
  const names = Array.from({ length: 40 }, (_, number) => `${number}`);
  const drained = [];
  let isMoving = true;
  async function move() {
    for (const name of names) {
      const moved = mover.blmove("{out}new", "{out}moved", "LEFT", "RIGHT", 0);
      await queue.add(name, {});
      assert.equal(await moved, name);
    }
    isMoving = false;
  }
  async function drain() {
    const keys = ["{out}moved", queue.toKey("active"), queue.toKey("marker")];
    for (let isLast = false; !isLast; ) {
      isLast = !isMoving;
      const [jobs, ...changes] = await reaper.eval(DRAIN, keys.length, ...keys);
      assert.deepEqual(changes, [0, 0]);
      drained.push(...jobs);
    }
  }
  await Promise.all([move(), drain()]);
  assert.deepEqual(drained, names);
  await worker.close();
  assert.equal(await queue.getCompletedCount(), names.length);
  await Promise.all([queue.close(), ...[producer, mover, reaper].map((client) => client.quit())]);
}

async function main() {
  const queue = new Queue("jobs", { connection });
  // From the first event on, because a job may end before the first read of the stream.
  const events = new QueueEvents("jobs", { connection, lastEventId: "0" });
  queue.setMaxListeners(0);
  await events.waitUntilReady();
  const result = (job) => job.waitUntilFinished(events, PATIENCE_MS);

  console.log("priorities");
  const urgent = (priority) => ({ name: `${priority}`, data: {}, opts: { priority } });
  const prioritized = await queue.addBulk([3, 1, 2].map(urgent));
  const workers = [new Worker("jobs", work, { connection })];
  await Promise.all(prioritized.map(result));
  assert.deepEqual(done.splice(0), ["1", "2", "3"]);

  console.log("many jobs for two workers");
  workers.push(new Worker("jobs", work, { connection, concurrency: 5 }));
  const numbers = Array.from({ length: JOBS }, (_, number) => number);
  const plain = (number) => ({ name: `job ${number}`, data: { number } });
  const jobs = await queue.addBulk(numbers.map(plain));
  assert.deepEqual(await Promise.all(jobs.map(result)), numbers);
  assert.deepEqual(done.splice(0).sort(), jobs.map((job) => job.name).sort());

  console.log("a delay and a job that fails twice");
  const delayed = await queue.add("delayed", { number: 1 }, { delay: 500 });
  const failing = await queue.add("fails twice", { number: 2 }, { attempts: 3, backoff: 50 });
  assert.deepEqual(await Promise.all([delayed, failing].map(result)), [1, 2]);
  const { timestamp, processedOn } = await queue.getJob(delayed.id);
  assert.ok(processedOn - timestamp >= 500, `after ${processedOn - timestamp} ms`);
  assert.equal((await queue.getJob(failing.id)).attemptsMade, 3);

  console.log("a flow: a job that waits for its children");
  async function sum(job) {
    return Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, 0);
  }
  workers.push(new Worker("sums", sum, { connection }));
  const sums = new QueueEvents("sums", { connection, lastEventId: "0" });
  await sums.waitUntilReady();
  const flows = new FlowProducer({ connection });
  const children = numbers.slice(0, 10).map((number) => ({ ...plain(number), queueName: "jobs" }));
  const { job } = await flows.add({ name: "sum", queueName: "sums", children });
  assert.equal(await job.waitUntilFinished(sums, PATIENCE_MS), 45);

  const { completed, ...others } = await queue.getJobCounts();
  assert.equal(completed, 3 + JOBS + 2 + 10);
  assert.ok(Object.values(others).every((count) => count === 0), JSON.stringify(others));
  await Promise.all([...workers, queue, events, sums, flows].map((part) => part.close()));

  console.log("jobs beside slow scripts");
  await runBesideSlowScripts();
}

main();
