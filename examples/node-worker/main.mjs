// npm install && TASKMQ_CREDENTIALS_FILE=credentials.json node main.mjs QUEUE...
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Worker, withArguments } from "./worker.mjs";

const handlers = {
  greet: async (name) => `Hello ${name}!`,
  wait: async (ms, { signal }) => sleep(ms, "waited", { signal }), // a cancelled task ends at once
  join: withArguments(async ({ args, kwargs }) => args.join(kwargs.separator ?? " ")),
  fail: () => Promise.reject(new TypeError("as it should")),
};

const { url, token } = JSON.parse(readFileSync(process.env.TASKMQ_CREDENTIALS_FILE));
const worker = new Worker({ url: process.env.TASKMQ_URL ?? url, token, queues: process.argv.slice(2), handlers });
process.once("SIGTERM", () => worker.drain()); // a second one ends it at once
await worker.run();
