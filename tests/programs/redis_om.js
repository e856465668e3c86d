// Redis OM for Node.js, with thousands of entities on the server at argv[2].

const assert = require("node:assert/strict");
const { createRequire } = require("node:module");
const { Repository, Schema, SearchError } = require("redis-om");
// Redis OM depends on an older node-redis than the other programs use.
const { createClient } = createRequire(require.resolve("redis-om"))("redis");

const NUMBERS = [...Array(3000).keys()];
const FIELDS = {
  number: { type: "number", sortable: true },
  code: { type: "string" },
  title: { type: "text" },
};

async function main(port) {
  const client = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
  for (const dataStructure of ["JSON", "HASH"]) {
    console.log(dataStructure);
    const schema = new Schema(`voucher${dataStructure}`, FIELDS, { dataStructure });
    const vouchers = new Repository(schema, client);
    await vouchers.createIndex();
    const voucher = (number) => ({ number, code: `spring-${number % 3}`, title: "A free ticket" });
    await Promise.all(NUMBERS.map((number) => vouchers.save(voucher(number))));
    const numbers = async (search, options) =>
      (await search.return.all(options)).map(({ number }) => number);

    // Each entity is returned once, and loaded once but for those of the first page.
    const all = await numbers(vouchers.search());
    assert.deepEqual(all.sort((one, other) => one - other), NUMBERS);
    const info = await client.sendCommand(["FT.INFO", schema.indexName]);
    assert.ok(info[info.indexOf("documents_loaded") + 1] < NUMBERS.length + 100);

    const some = vouchers.search().where("code").eq("spring-1").and("title").matches("tickets");
    assert.deepEqual(
      await numbers(some.sortDescending("number"), { pageSize: 100 }),
      NUMBERS.filter((number) => number % 3 === 1).reverse(),
    );
    // It does not escape a star, which must not match every code.
    await assert.rejects(vouchers.search().where("code").eq("*").return.all(), SearchError);
  }
  await client.quit();
}

main(process.argv[2]).catch((error) => {
  console.error(error);
  process.exit(1);
});
