// The application with node-postgres and its pool. See README.md for its input and output.
const fs = require("fs");
const readline = require("readline");
const { setTimeout: sleep } = require("timers/promises");
const { Pool } = require("pg");

const INSERT_ORDER = "INSERT INTO orders (account_id, request) VALUES ($1, $2) RETURNING id";

// begin pool
const pool = new Pool({
  max: 3,
  ssl: { host: process.env.PGHOST, ca: fs.readFileSync(process.env.PGSSLROOTCERT) },
});
// Without these listeners, Node.js exits when a connection is lost, with or without a proxy.
pool.on("error", (error) => logError(error));
pool.on("connect", (client) => client.on("error", () => {})); // its next query fails
// end pool

function logError(error, request = 0) {
  console.log(`${request} error ${String(error).replace(/\s+/g, " ")}`);
}

async function handle(kind, request, account, pauseMs) {
  if (kind === "read") {
    return (await pool.query("SELECT writes FROM accounts WHERE id = $1", [account])).rows[0].writes;
  }
  if (kind === "insert") {
    return (await pool.query(INSERT_ORDER, [account, request])).rows[0].id;
  }
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    let value = (await client.query("SELECT balance FROM accounts WHERE id = $1", [account])).rows[0].balance;
    if (kind === "order") {
      value = (await client.query(INSERT_ORDER, [account, request])).rows[0].id;
      await sleep(pauseMs);
      await client.query("INSERT INTO items (order_id, request) VALUES ($1, $2)", [value, request]);
    } else {
      await client.query("UPDATE accounts SET balance = balance + 1 WHERE id = $1", [account]);
      await sleep(pauseMs);
      await client.query("INSERT INTO payments VALUES ($1, $2, $3)", [account, request, value]);
    }
    await client.query("COMMIT");
    client.release();
    return value;
  } catch (error) {
    client.release(error);
    throw error;
  }
}

readline.createInterface({ input: process.stdin }).on("line", (line) => {
  const [kind, request, account, pauseMs] = line.split(" ");
  handle(kind, request, account, Number(pauseMs)).then(
    (value) => console.log(`${request} ok ${value}`),
    (error) => logError(error, request),
  );
});
