// The same as drivers.py, for node-postgres.
const fs = require("fs");
const { Client } = require("pg");

const [secret, file] = process.argv.slice(2);
const url = fs.readFileSync(`${process.env.MUSTER_SECRETS}/${secret}-url`, "utf8");

async function main() {
  for (;;) {
    try {
      const client = new Client({ connectionString: url });
      client.on("error", console.log);
      await client.connect();
      for (;;) {
        await client.query("INSERT INTO ticks SELECT pg_sleep(0.2)::text");
        if (!file) process.exit(0);
        fs.appendFileSync(file, `${Date.now() / 1000}\n`);
      }
    } catch (error) {
      console.log(error.message);
      if (!file) process.exit(1);
      await new Promise((resume) => setTimeout(resume, 200));
    }
  }
}
main();
