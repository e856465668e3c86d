// The search commands of node-redis, over thousands of documents on the server at argv[2].

const assert = require("node:assert/strict");
const { createClient } = require("redis");

const NUMBERS = [...Array(3000).keys()];

async function main(port) {
  const client = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
  await client.ft.create("birds", {
    name: { type: "TEXT", WITHSUFFIXTRIE: true },
    ring: { type: "NUMERIC", SORTABLE: true },
    nest: { type: "GEOSHAPE" },
  });
  const nest = (ring) => `POINT(${Math.floor(ring / 50)} ${ring % 50})`;
  const bird = (ring) => ({ name: `heron no${ring}`, ring, nest: nest(ring) });
  await Promise.all(NUMBERS.map((ring) => client.hSet(`bird:${ring}`, bird(ring))));

  console.log("pages");
  const rings = [];
  for (let from = 0; from < NUMBERS.length; from += 100) {
    const options = { SORTBY: "ring", LIMIT: { from, size: 100 } };
    const { total, documents } = await client.ft.search("birds", "heron", options);
    assert.equal(total, NUMBERS.length);
    rings.push(...documents.map(({ value }) => Number(value.ring)));
  }
  assert.deepEqual(rings, NUMBERS);

  console.log("a cursor, and the statistics");
  let reply = await client.ft.aggregateWithCursor("birds", "*", { LOAD: ["@name"], COUNT: 250 });
  const info = await client.ft.info("birds");
  assert.equal(info.cursor_stats.index_total, 1);
  assert.equal(info.gc_stats.bytes_collected, 0);
  assert.ok(info.geoshapes_sz_mb > 0 && info.text_overhead_sz_mb > 0);
  const rows = [...reply.results];
  while (reply.cursor !== 0) {
    reply = await client.ft.cursorRead("birds", reply.cursor);
    rows.push(...reply.results);
  }
  assert.deepEqual(rows.map(({ name }) => name).sort(), NUMBERS.map((n) => bird(n).name).sort());
  assert.equal((await client.ft.info("birds")).cursor_stats.index_total, 0);

  console.log("suffixes, shapes and spelling");
  assert.equal((await client.ft.search("birds", "*999")).total, 3);
  const PARAMS = { area: "POLYGON((9.5 0.5, 11.5 0.5, 11.5 2.5, 9.5 2.5, 9.5 0.5))" };
  assert.equal((await client.ft.search("birds", "@nest:[WITHIN $area]", { PARAMS })).total, 4);
  assert.deepEqual(await client.ft.spellCheck("birds", "herun"), [
    { term: "herun", suggestions: [{ score: 1, suggestion: "heron" }] },
  ]);

  console.log("suggestions and profiles");
  assert.deepEqual(await client.ft.sugGet("none", "her"), []);
  const { results, profile } = await client.ft.profileSearch("birds", "no7|no8");
  assert.equal(results.total, 2);
  assert.deepEqual([profile[0], profile[2]], ["Shards", "Coordinator"]);
  assert.ok(profile[1][0].includes("Iterators profile"));
  await client.close();
}

main(process.argv[2]).catch((error) => {
  console.error(error);
  process.exit(1);
});
