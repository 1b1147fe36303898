// Calls an agent and works a queue. All types come from the OpenAPI document, by openapi-typescript.
import assert from "node:assert/strict";
import createClient from "openapi-fetch";
import type { paths } from "./schema.js";

const api = createClient<paths>({
  baseUrl: process.env.API_URL,
  headers: { Authorization: `Bearer ${process.env.API_TOKEN}` },
});

const add = (item: string, key: string) =>
  api.POST("/v1/agents/{name}/{key}/{action}", {
    params: {
      path: { name: "cart", key: "type/script ä", action: "add" },
      header: { "Idempotency-Key": key },
    },
    body: { item },
  });

await add("tea", "1");
await add("tea", "1");
assert.deepEqual((await add("milk", "2")).data?.value, ["tea", "milk"]);
const refused = await add("gold", "3");
assert.deepEqual([refused.response.status, refused.error?.reason], [422, "sold-out"]);

const name = "mails";
const ids: string[] = [];
for (let number = 0; number < 20; number++) {
  const put = await api.POST("/v1/queues/{name}/jobs", {
    params: { path: { name } },
    body: { data: { number }, kind: "square" },
  });
  ids.push(put.data!.id);
}

// The first attempt at each third job fails.
for (;;) {
  const taken = await api.POST("/v1/queues/{name}/take", {
    params: { path: { name } },
    body: { kinds: ["square"], count: 3, wait_s: 0.5 },
  });
  if (taken.data!.jobs.length === 0) break;
  for (const { id, data, tries, receipt } of taken.data!.jobs) {
    const params = { path: { name, id } };
    const { number } = data as { number: number };
    const extended = await api.POST("/v1/queues/{name}/jobs/{id}/extend", { params, body: { receipt } });
    assert.equal(extended.error, undefined);
    const ended = await (number % 3 === 0 && tries === 1
      ? api.POST("/v1/queues/{name}/jobs/{id}/failed", { params, body: { receipt, delay_s: 0 } })
      : api.POST("/v1/queues/{name}/jobs/{id}/done", { params, body: { receipt, result: number ** 2 } }));
    assert.equal(ended.error, undefined);
  }
}

for (const [number, id] of ids.entries()) {
  const { data: job } = await api.GET("/v1/queues/{name}/jobs/{id}", { params: { path: { name, id } } });
  assert.deepEqual([job?.state, job?.result, job?.tries], ["done", number ** 2, number % 3 === 0 ? 2 : 1]);
}
console.log(`TypeScript has called an agent, and done ${ids.length} jobs`);
