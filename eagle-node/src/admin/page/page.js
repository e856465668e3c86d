/* The status page: polls the node, and renders the responses. */
const EVERY_MS = 1000, HISTORY_EVERY = 2, TIMEOUT_MS = 5000, WINDOW = 10, UNRESPONSIVE_MS = 1000;
const COMMANDS_MAX = 16, DATABASES_MAX = 8, ERRORS_MAX = 6, CLIENTS_MAX = 3, FREE_SHARE_MIN = .1;
/* A healthy server sends these too, and clients retry by themselves. */
const ROUTINE_ERRORS = ["LOADING", "MOVED", "ASK", "TRYAGAIN", "NOSCRIPT"];
const $ = id => document.getElementById(id);
const samples = [];
let refreshes = 0, last = 0;

const CHARTS = [
  new Chart("ops-chart", "Commands per second", count, [["commands/s", "commands_per_s"]]),
  new Chart("latency-chart", "Latency", us, [["p50", "p50_us"], ["p99", "p99_us"]]),
  new Chart("memory-chart", "Memory", bytes, [["used", "memory_bytes"], ["resident", "rss_bytes"]]),
  new Chart("keys-chart", "Keys", count, [["keys", "keys"]]),
  new Chart("clients-chart", "Clients", count, [["clients", "clients"]]),
  new Chart("net-chart", "Network", bytes, [["in", "in_bytes_per_s"], ["out", "out_bytes_per_s"]]),
];

function text(id, value) { $(id).textContent = value; }

/* Joins the non-empty parts with dots. */
const list = (...parts) => parts.filter(part => part).join(" · ");

/* A number and its name, if it is not 0. */
const some = (n, name) => n ? count(n) + " " + name : "";

/* Fills a table. A cell is a text, or an object with more than that. Elements that are there are
   used again, so that the keyboard's focus stays where it is. */
function table(id, head, rows) {
  const shown = $(id), all = head.length ? [head, ...rows] : rows;
  while (shown.rows.length > all.length) shown.deleteRow(-1);
  all.forEach((cells, y) => {
    const isHead = head.length && !y, tag = isHead ? "th" : "td";
    const row = shown.rows[y] || shown.appendChild(document.createElement("tr"));
    while (row.cells.length > cells.length) row.deleteCell(-1);
    cells.forEach((cell, x) => {
      const { text, className = "", part, word } = typeof cell === "object" ? cell : { text: cell };
      const made = row.cells[x] || row.appendChild(document.createElement(tag));
      if (made.textContent !== String(text)) made.textContent = text;
      if (made.className !== className) made.className = className;
      if (part != null) made.style.setProperty("--part", part + "%");
      if (isHead || !head.length && !x) explain(made, word || String(text));
      else made.dataset.name = head[x] || "";
    });
  });
}

/* Percentiles of the calls between two samples of the buckets, in microseconds. Null if there were
   none. */
function between(older, newer, parts) {
  const before = new Map(older);
  const calls = newer.map(([ns, n]) => [ns, n - (before.get(ns) || 0)]).filter(([, n]) => n > 0);
  const total = calls.reduce((sum, [, n]) => sum + n, 0);
  if (!total) return null;
  return parts.map(part => {
    let seen = 0;
    return calls.find(([, n]) => (seen += n) >= part * total)[0] / 1000;
  });
}

function show(h) {
  showState(h);
  if (!h.throughput) return;
  samples.push(h);
  if (samples.length > WINDOW + 1 || samples[0].run_id !== h.run_id) samples.shift();
  showNow(h, samples[0]);
  showCluster(h.cluster, h.replicas);
  showReplicas(h.replicas.filter(one => !h.cluster?.nodes.some(node => node.id === one.node)));
  showBackups(h);
  showEvents(h.events);
  showCores(h.cores);
  showTraffic(h, samples[0]);
  showIndexes(h.indexes, h.index_count);
  showCommands(h.commands);
  showPool(h, h.pool);
  showDetails(h, h.memory);
}

function showState(h) {
  const state = $("state"), box = $("facts");
  const degraded = h.conditions.map(one => one.reason).filter(one => !h.reasons.includes(one));
  for (const { db, key } of (h.damaged_keys ?? []).slice(0, 5)) {
    degraded.push(`${key ?? "a key"} in database ${db} is damaged`);
  }
  const badge = h.state === "ready" && degraded.length ? "degraded" : h.state;
  state.textContent = badge.replace("_", " ");
  state.className = "state " + badge;
  text("reasons", list(...h.reasons, ...degraded));
  text("advice", h.advice || "");
  document.title = "EagleDB " + (h.port ? ":" + h.port + " " : "") + state.textContent;
  const facts = [["version", h.version], ["Redis version", h.redis_version], ["pid", h.pid]];
  if (h.uptime_s != null) {
    facts.unshift(["role", h.role]);
    facts.push(["up", span(h.uptime_s)], ["port", h.port || "none"]);
    facts.push(["shards", h.shards], ["sync", h.sync]);
    const pending = h.feature_version < h.feature_version_max ? ", upgrade not finalized" : "";
    facts.push(["feature version", h.feature_version + pending]);
  }
  if (h.pool) facts.push(["pool", h.pool.mode]);
  while (box.children.length > facts.length) box.lastChild.remove();
  facts.forEach(([name, value], nth) => {
    if (!box.children[nth]) {
      const fact = box.appendChild(document.createElement("span"));
      fact.append(document.createElement("span"), " ", document.createElement("b"));
    }
    const [key, is] = box.children[nth].children;
    if (key.textContent !== name) key.textContent = name;
    if (is.textContent !== String(value)) is.textContent = value;
    explain(key, name);
  });
}

function showNow(h, then) {
  const t = h.throughput, totals = h.totals, c = h.clients, m = h.memory;
  text("ops", count(t.commands_per_s));
  text("ops-sub", count(totals.commands) + " since the start");

  const since = h.latency_us;
  const recent = between(then.latency_ns_buckets, h.latency_ns_buckets, [.5, .99, .999]);
  const [p50, p99, p999] = recent || [since.p50, since.p99, since.p999];
  text("latency-of", recent ? "of the last " + WINDOW + " s" : "since the start");
  text("p99", since.count ? us(p99) : "–");
  text("latency-sub", since.count ? list("p50 " + us(p50), "p99.9 " + us(p999)) : "no calls yet");

  const ever = h.request_wait_us;
  const waited = between(then.request_wait_ns_buckets, h.request_wait_ns_buckets, [.5, 1]);
  const [usual, longest] = (waited || [ever.p50, ever.max]).map(us);
  text("wait-sub", ever.count ? "queued for " + usual + ", at most " + longest : "");

  const part = () => percent(m.used_bytes, m.max_bytes) + " of " + bytes(m.max_bytes);
  text("memory", bytes(m.used_bytes));
  text("memory-sub", list(m.max_bytes ? part() : "no limit", "resident " + bytes(m.rss_bytes)));

  const hits = totals.keyspace_hits, lookups = hits + totals.keyspace_misses;
  const found = lookups ? percent(hits, lookups) + " hits" : "no lookups yet";
  text("keys", count(h.keys));
  const gone = [some(totals.expired_keys, "expired"), some(totals.evicted_keys, "evicted")];
  text("keys-sub", list(found, ...gone));

  text("clients", count(c.connected));
  text("clients-sub", list("of " + count(c.max), bytes(c.bytes), some(c.rejected, "rejected")));

  const [received, sent] = [t.in_bytes_per_s, t.out_bytes_per_s];
  text("net", bytes(received + sent));
  text("net-sub", list("in " + bytes(received) + "/s", "out " + bytes(sent) + "/s"));
}

/* How long a node has been unreachable. */
const unreachable = ({ silence_s: s }) =>
  "unreachable" + (s == null ? "" : " for " + span(Math.round(s)));

/* A node's primary, and whether it could take over. */
const role = (node, group) => {
  const { primary, slots, is_in_sync: inSync, is_witness: isWitness } = node;
  if (isWitness) return "witness";
  if (!primary) return group && !slots ? "joining" : "primary";
  const text = "replica of " + primary.slice(0, 8);
  if (node.is_async) return "asynchronous " + text;
  return inSync ? text : { text: text + ", not in sync", className: "bad" };
};

function showCluster(c, replicas) {
  $("cluster").hidden = !c;
  if (!c) return;
  const group = c.failover_group, slots = cell => group ? [] : [cell];
  text("cluster-title", group ? "Failover group" : "Cluster");
  explain($("cluster-title"), group ? "failover group" : "cluster");
  const subject = group || count(c.slots_assigned) + " of 16384 slots have an owner";
  text("cluster-sub", list(subject, "term " + c.term, c.leader ? "" : "no leader", ...c.warnings));
  const link = node => {
    const own = replicas.find(one => one.node === node.id);
    const problem = !node.is_linked ? unreachable(node)
      : own && own.state !== "online" ? "full sync" : "";
    return [marked(problem || "ok", problem), lag(own ?? node)];
  };
  const head = ["node", "address", "role", ...slots("slots"), "Raft role", "link", "lag"];
  table("nodes", head, c.nodes.map(node => [
    node.id.slice(0, 8) + (node.is_this_node ? " (this)" : ""), node.host + ":" + node.port,
    role(node, group), ...slots(count(node.slots)),
    node.is_leader ? "leader" : node.votes ? "voter" : "learner",
    ...link(node),
  ]));
}

const lag = ({ lag_bytes: size }) => size == null ? "–" : bytes(size);

/* The replicas of this server that the table of nodes does not show. */
function showReplicas(replicas) {
  $("replication").hidden = !replicas.length;
  const head = ["replica", "link", "offset", "lag", "last acknowledgement"];
  table("replicas", head, replicas.map(one => [
    one.host + ":" + one.port,
    one.state === "online" ? "online" : { text: "full sync", className: "bad" },
    count(one.offset), lag(one),
    one.last_ack_s == null ? "–" : span(Math.round(one.last_ack_s)) + " ago",
  ]));
}

const marked = (text, isBad) => ({ text, className: isBad ? "bad" : "" });

function showBackups({ snapshot: s, backup: b, disks }) {
  const ago = (before, seconds) => seconds == null ? "" : before + span(seconds) + " ago";
  const failure = (name, error) => error ? [[name, marked(error, true)]] : [];
  table("backups", [], [
    ["last snapshot", s.age_s == null ? "none" : list(ago("", s.age_s), bytes(s.bytes))],
    ...failure("snapshot error", s.error),
    ["backup", marked(list(b.state, ago("up to ", b.age_s), ago("snapshot ", b.snapshot_age_s),
      b.spool_bytes && bytes(b.spool_bytes) + " to upload"), b.error)],
    ...b.from_unix_ms ? [["earliest restore", new Date(b.from_unix_ms).toISOString()]] : [],
    ...failure("backup error", b.error),
    ...disks.map(({ path, free_bytes: free, total_bytes: all }) => ["free in " + path, marked(
      list(bytes(free), percent(free, all) + " of " + bytes(all)), free < FREE_SHARE_MIN * all)]),
  ]);
}

/* The times have the format that a restore to a point in time takes. */
function showEvents(events) {
  table("events", [], events.map(one =>
    [new Date(one.unix_ms).toISOString(), marked(one.text, one.kind === "warning")]));
}

function showCores(cores) {
  const p99 = waits => waits.count ? us(waits.p99) : "–";
  const busy = ({ busy_percent: part }) => (
    { text: part.toFixed(0) + " %", className: "meter", part: Math.min(100, part) }
  );
  const state = core => {
    const bad = core.silent_ms > UNRESPONSIVE_MS
      ? "unresponsive " + span(Math.round(core.silent_ms / 1000))
      : core.has_failed ? "failed" : core.lacks_space ? "no space" : "";
    return bad ? { text: bad, className: "bad" } : "ok";
  };
  const head = ["shard", "busy", "keys", "memory", "clients", "their commands/s", "wait p99",
    "served", "in flight", "message p99", "state"];
  table("cores", head, cores.map(core => core.keys == null ? [core.core, "starting"] : [
    core.core, busy(core), count(core.keys), bytes(core.memory_bytes), count(core.connections),
    count(core.commands_per_s), p99(core.request_wait_us), count(core.questions_served),
    count(core.questions_in_flight), p99(core.message_wait_us), state(core),
  ]));
}

/* The rows are rates between two samples. One that only the newer has is left out. */
function showTraffic(h, then) {
  const seconds = Math.max(1, h.uptime_s - then.uptime_s);
  const rows = Object.entries(h.traffic).flatMap(([kind, all]) => {
    const before = new Map(then.traffic[kind].map(one => [one.client, one]));
    const rate = (one, name) => Math.max(0, one[name] - before.get(one.client)[name]) / seconds;
    const active = all.filter(one => before.has(one.client) && rate(one, "commands"));
    active.sort((a, b) => rate(b, "commands") - rate(a, "commands"));
    return active.slice(0, CLIENTS_MAX).map(one => [
      kind + " " + (one.client || "(others)"), count(rate(one, "commands")),
      count(rate(one, "connections")), us(rate(one, "usec")), bytes(rate(one, "bytes_in")),
      bytes(rate(one, "bytes_out")), count(rate(one, "errors")),
    ]);
  });
  const head = ["client", "commands/s", "connections/s", "time/s", "in/s", "out/s", "errors/s"];
  table("traffic", head, rows);
}

function showIndexes(indexes, all) {
  $("search").hidden = !indexes.length;
  text("search-sub", all > indexes.length ? "the first " + indexes.length + " of " + all : "");
  const progress = ({ is_building: isBuilding, built_percent: part }) =>
    isBuilding ? { text: Math.floor(part) + " %", className: "meter", part } : "ready";
  const head = ["name", "documents", "size", "build", "vectors to link", "failures"];
  table("indexes", head, indexes.map(one => [
    one.name ?? "(hidden)", count(one.documents), bytes(one.bytes), progress(one), count(one.vectors_to_link),
    { text: count(one.failed), className: one.failed ? "bad" : "" },
  ]));
}

function showCommands(commands) {
  const head = ["command", "calls", "mean", "p50", "p99", "p99.9", "max", "failed", "rejected"];
  table("commands", head, commands.slice(0, COMMANDS_MAX).map(one => {
    const l = one.latency_us || {}, mean = one.calls ? us(one.mean_us) : "–";
    const times = [mean, us(l.p50), us(l.p99), us(l.p999), us(l.max)];
    return [one.name, count(one.calls), ...times, count(one.failed), count(one.rejected)];
  }));
}

/* Memory by prefix, hot keys, largest keys, slowest commands. */
function showKeys(k) {
  const all = k.prefixes.reduce((sum, one) => sum + one.bytes, 0);
  const head = ["prefix", "size", "of all", "keys", "without TTL"];
  table("prefixes", head, k.prefixes.map(one => [
    one.prefix || "(other keys)", bytes(one.bytes),
    { text: percent(one.bytes, all), className: "meter", part: 100 * one.bytes / all },
    count(one.keys), percent(one.keys_without_ttl, one.keys),
  ]));
  const sample = count(k.sampled_keys) + " of " + count(k.all_keys);
  text("prefixes-sub", k.sampled_keys < k.all_keys ? "Estimated from " + sample + " keys." : "");
  table("hot", ["hot key", "time", "of all"], k.by_time.map(one =>
    [one.key, us(one.us), one.percent + " %"]));
  table("large", ["largest key", "type", "memory"], k.largest.map(one =>
    [(one.db ? "db" + one.db + " " : "") + one.key, one.type, bytes(one.bytes)]));
  table("slow", ["slowest command", "client", "took", "ago"], k.slowest.map(one => [
    one.command, one.client_name || one.client, us(one.us),
    span(Math.max(0, Math.round(Date.now() / 1000 - one.unix_s))),
  ]));
}

function showPool(h, p) {
  const log = p.log_live_bytes + p.log_dead_bytes;
  const all = Math.max(p.log_bytes + p.log_free_bytes, 1);
  [p.log_live_bytes, p.log_dead_bytes].forEach((size, nth) => {
    $("pool-bar").children[nth].style.width = 100 * size / all + "%";
  });
  const key = (text, className) => ({ text, className }), c = p.commit_us, r = h.recovery;
  const percentiles = () => ["p50 " + us(c.p50), "p99 " + us(c.p99), "max " + us(c.max)];
  const times = c.count ? percentiles() : ["none yet"];
  const file = p.mode === "none" ? ["none: nothing is kept"]
    : [bytes(p.bytes), p.mode, some(p.growths_failed, "growths failed")];
  table("pool", [], [
    [key("live records", "live"), list(bytes(p.log_live_bytes), percent(p.log_live_bytes, log))],
    [key("dead records", "dead"), list(bytes(p.log_dead_bytes), percent(p.log_dead_bytes, log))],
    [key("unused extent space", "free"),
      list(bytes(Math.max(0, all - log)), "extents of " + bytes(p.extent_bytes))],
    ["file", list(...file)],
    ["compacted", list(bytes(p.compacted_bytes), counted(p.compacted_records, "record"))],
    [{ text: "commits, sync " + h.sync, word: "commits" }, list(count(p.commits), ...times)],
    ["written, synced",
      list(bytes(p.committed_bytes), counted(p.syncs, "sync"), some(p.syncs_delayed, "delayed"))],
    ["recovery",
      list(counted(r.records, "record") + " in " + us(1000 * r.took_ms),
        some(r.damaged, "damaged"))],
    ["scrub", list(counted(p.scrub_passes, "pass", "passes"), count(p.scrub_damaged) + " damaged")],
  ]);
}

function showDetails(h, m) {
  const errors = Object.entries(h.totals.errors).sort((a, b) => b[1] - a[1]).slice(0, ERRORS_MAX);
  table("details", [], [
    ["index", bytes(m.index_bytes)],
    ["tables of collections", bytes(m.tables_bytes)],
    ["connections", bytes(m.clients_bytes)],
    ["peak", bytes(m.peak_bytes)],
    ["machine", bytes(m.system_bytes)],
    ["policy", m.policy],
    ...h.databases.slice(0, DATABASES_MAX).map(db =>
      ["db" + db.db, list(counted(db.keys, "key"), count(db.expiring_keys) + " with expiry")]),
    ...errors.map(([code, n]) => ["error " + code,
      { text: count(n), className: ROUTINE_ERRORS.includes(code) ? "" : "bad" }]),
  ]);
}

async function fetchJson(path, login) {
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const headers = login ? { authorization: login } : {};
  return (await fetch(path, { signal, headers, cache: "no-store" })).json();
}

async function refresh() {
  const time = () => new Date(last).toLocaleTimeString("en-GB");
  try {
    const sent = authorization, health = await fetchJson("health", sent);
    showLogin(health, sent);
    show(health);
    if (refreshes % HISTORY_EVERY === 0) {
      const history = await fetchJson("history");
      CHARTS.forEach(chart => chart.draw(history));
    }
    const mayAsk = !health.access_reason && sent === authorization;
    if (mayAsk && $("measure").open) showKeys(await fetchJson("keys", sent));
    last = Date.now();
    document.body.dataset.refreshes = ++refreshes;
    text("when", "As of " + time() + ".");
  } catch (error) {
    $("state").textContent = "no response";
    $("state").className = "state away";
    const problem = last ? "No response since " + time() : "No response";
    text("when", problem + ": " + error.message + ".");
  } finally {
    setTimeout(next, EVERY_MS);
  }
}

/* Polling pauses while the page is hidden. */
function next() {
  if (document.hidden) document.addEventListener("visibilitychange", next, { once: true });
  else refresh();
}
refresh();
