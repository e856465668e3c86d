/* Tooltips. A label of the page that is listed here shows its text on hover and on focus. */
const WORDS = {
  "commands": "Client commands per second. The chart has the mean of every two seconds.",
  "latency": "How long commands took in the server, without the network.",
  "p50": "Half of the commands were faster.",
  "p99": "99 of 100 commands were faster.",
  "p99.9": "999 of 1000 commands were faster.",
  "wait": "How long a request waits before its thread reads it. The server measures it with "
    + "probes, so it has a value without any client.",
  "memory": "Used: data, index and connections, which count towards maxmemory. Resident: memory of "
    + "the whole process.",
  "keys": "Keys in all databases.",
  "clients": "Open connections, and the memory of their buffers.",
  "network": "Bytes received from clients and sent to them.",
  "cores": "Each thread owns one shard of the data and serves its own connections.",
  "busy": "Share of the time in which the thread had work. At 100 %, clients wait.",
  "their commands/s": "Commands per second of the thread's own clients, whichever shard has the "
    + "keys. Uneven values do not mean that a shard is hot.",
  "wait p99": "99 of 100 requests waited less than this before the thread read them.",
  "served": "Commands that this thread executed for clients of other threads.",
  "in flight": "Requests of this thread that other threads are executing.",
  "message p99": "99 of 100 messages of other threads waited less than this for the thread.",
  "state": "unresponsive: the thread runs one long command. failed: the disk reported an error. "
    + "Repair it, and the server restarts itself. no space: free disk space, or delete keys.",
  "failed": "Calls that ended in an error.",
  "rejected": "Requests rejected before execution: syntax, password, permissions or memory.",
  "traffic": "The same work of the last seconds, once by user, once by client name and once by "
    + "address. The names need a login if the server has a password.",
  "search": "The indexes of FT.CREATE, with the documents of this node.",
  "build": "How many of the existing keys the index has read. Searches wait until it is ready.",
  "vectors to link": "Vectors that are not in the HNSW graph yet. Searches compare each of them.",
  "failures": "How often a document was left out because a field had an invalid value.",
  "cluster": "The nodes that share the data. Each key belongs to one of 16384 slots.",
  "failover group": "A primary and its replicas, which look like standalone servers to clients.",
  "replicas": "The replicas of this server, except those in the table of nodes.",
  "lag": "Bytes of the primary's writes that the replica has not applied. In the table of nodes it "
    + "may be an estimate from their heartbeats, which are up to a second old.",
  "role": "A primary accepts writes. An in-sync replica has every acknowledged write, and "
    + "can take over.",
  "Raft role": "The leader orders cluster changes. Voters elect it. Learners do not vote.",
  "slots": "Slots that this node owns.",
  "costly": "The server collects these only while this panel is open. A time is the total of all "
    + "commands on a key since then. Large keys are found by an incremental scan.",
  "prefix": "The longest start of some keys that has 1 % of the memory. Each key counts in one row.",
  "without TTL": "Share of these keys that never expire.",
  "last snapshot": "The newest file of SAVE, BGSAVE or a schedule, on this server's disk.",
  "backup": "The backup to backup-url, and the latest time that it can restore.",
  "earliest restore": "How far back the backup reaches. eagle-node backup list shows any gaps.",
  "events": "Flushes, failovers and restarts of this server, the newest first. Times are in UTC.",
  "pools": "Each shard appends its data to a log of records, kept in a pool.",
  "live records": "Records that hold current data.",
  "dead records": "Records that were overwritten, deleted or expired. Compaction frees them.",
  "unused extent space": "The log grows by extents. This part of them has no record.",
  "file": "What the pools take on the disk.",
  "compacted": "Live records that were moved so that the space of dead ones could be freed.",
  "commits": "A commit writes what a batch of commands changed to the pool's file.",
  "written, synced": "Bytes written to the pools' files, and how often they were synced.",
  "recovery": "What the server found in its pools when it started.",
  "scrub": "While idle, the server verifies its records.",
  "index": "The hash tables that find each key.",
  "tables of collections": "Memory of large hashes, sets, sorted sets and lists, beyond their "
    + "records.",
  "connections": "Memory of connections and their buffers.",
  "peak": "The highest memory use since the start.",
  "machine": "Memory of the machine.",
  "policy": "The keys that the server evicts when maxmemory is reached.",
  "sync": "When writes are synced to the disk: the directive sync, or appendfsync.",
  "shards": "Parts of the data, each with a thread of its own.",
  "pool": "Where data is kept: in a file, or on persistent memory (dax). none: in memory only, so "
    + "a restart loses it.",
};

/* Gives an element the explanation of a word, if there is one, and lets the keyboard reach it. */
function explain(element, word) {
  const tip = Object.hasOwn(WORDS, word) ? WORDS[word] : undefined;
  if (element.dataset.tip === tip) return;
  if (tip) {
    element.dataset.tip = tip;
    element.tabIndex = 0;
    element.setAttribute("aria-describedby", "tip");
  } else {
    ["data-tip", "tabindex", "aria-describedby"].forEach(name => element.removeAttribute(name));
  }
}

{
  const tip = document.getElementById("tip");
  const hide = () => { tip.hidden = true; };
  const show = event => {
    const of = event.target.closest?.("[data-tip]");
    if (!of) return hide();
    tip.textContent = of.dataset.tip;
    tip.hidden = false;
    const word = of.getBoundingClientRect(), box = tip.getBoundingClientRect();
    const below = word.bottom + 6, fits = below + box.height < innerHeight;
    tip.style.top = (fits ? below : Math.max(4, word.top - box.height - 6)) + "px";
    tip.style.left = Math.max(8, Math.min(word.left, innerWidth - box.width - 8)) + "px";
  };
  document.addEventListener("pointerover", show);
  document.addEventListener("focusin", show);
  document.addEventListener("focusout", hide);
  document.addEventListener("scroll", hide, true);
  document.addEventListener("keydown", event => { if (event.key === "Escape") hide(); });
  document.querySelectorAll("[data-word]").forEach(word => explain(word, word.dataset.word));
}
