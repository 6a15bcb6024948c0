// The shape "groups" of workload.py on graphile-worker and GroupMQ: node with_node.js LIBRARY fill|run SETTINGS
// All workers and producers share one process, and each worker has its own connections.
// The producers share their client, as the coroutines of a Python process do.
const fs = require("fs");
const { setTimeout: sleep } = require("timers/promises");

const CUSTOMERS = 1000, MAX_LAG_MS = 500;
const [libraryName, mode, settingsText] = process.argv.slice(2);
const settings = JSON.parse(settingsText);
const log = fs.openSync(settings.log, "a");

function record(event, ...values) {
  fs.writeSync(log, `${event} ${Date.now() / 1000} ${values.join(" ")}\n`);
}

async function ship({ order, step }) {
  record("start", order, step);
  await sleep((100 + 900 * Math.random()) * settings.max_handler_time);
  record("end", order, step);
}

const library = require(libraryName);
const graphileOptions = () => ({ connectionString: settings.url, logger: new library.Logger(() => () => {}) });

function openGroupQueue() {
  const Redis = require("ioredis");
  const address = settings.url.replace("unix://", "");
  return new library.Queue({ redis: new Redis(address, { maxRetriesPerRequest: null }), namespace: "shop" });
}

const { startWorker, connectProducer } = {
  "graphile-worker": {
    startWorker: () => library.run({
      ...graphileOptions(), concurrency: settings.slots, maxPoolSize: 10, pollInterval: 100,
      noHandleSignals: true, crontab: "#", taskList: { ship },
    }),
    async connectProducer() {
      const utils = await library.makeWorkerUtils(graphileOptions());
      await utils.migrate();
      return task => utils.addJob("ship", task, { queueName: task.order });
    },
  },
  groupmq: {
    async startWorker() {
      new library.Worker({ queue: openGroupQueue(), concurrency: settings.slots, handler: job => ship(job.data) }).run();
    },
    async connectProducer() {
      const queue = openGroupQueue();
      return task => queue.add({ groupId: task.order, data: task });
    },
  },
}[libraryName];

async function produce(number, enqueue) {
  record("ready");
  while (!fs.existsSync(`${settings.log}.start`)) await sleep(100);
  for (let step = 0, enqueueAt = performance.now(); ; step++) {
    for (let customer = number; customer < CUSTOMERS; customer += settings.producers) {
      enqueueAt -= 1000 * Math.log(Math.random()) * settings.producers / settings.rate;
      if (enqueueAt > performance.now()) await sleep(enqueueAt - performance.now());
      const began = performance.now();
      await enqueue({ order: `${customer}-${number}`, step });
      record("enqueue", (performance.now() - began) / 1000);
      enqueueAt = Math.max(enqueueAt, began - MAX_LAG_MS);
    }
  }
}

async function fill() {
  const enqueue = await connectProducer();
  for (let number = 0; number < settings.backlog; number++) {
    await enqueue({ order: `${number % CUSTOMERS}-backlog`, step: Math.floor(number / CUSTOMERS) });
  }
  process.exit(0);
}

if (mode === "fill") {
  fill();
} else {
  for (let number = 0; number < settings.workers; number++) startWorker().then(() => record("ready"));
  connectProducer().then(enqueue => {
    for (let number = 0; number < settings.producers; number++) produce(number, enqueue);
  });
}
