// Uses one node-postgres connection before and after the command in SWITCHOVER.

const assert = require("assert");
const { execFileSync } = require("child_process");
const { Client } = require("pg");

async function use(client) {
  const text = "insert into moves (note) values ($1) returning note";
  const { rows } = await client.query({ name: "insert", text, values: ["node"] });
  assert.deepStrictEqual(rows, [{ note: "node" }]);
}

(async () => {
  const client = new Client();
  await client.connect();
  await use(client);
  const [program, ...parameters] = process.env.SWITCHOVER.split("\n");
  execFileSync(program, parameters);
  await use(client);
  await client.end();
  console.log("survived");
})();
