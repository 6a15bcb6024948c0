// A worker of a taskmq server, after docs/reference/protocol.md. JSON.parse rounds integers beyond 2^53.
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";

const AGAIN = ["UNAVAILABLE", "TIMEOUT", "RATE_LIMITED", "QUOTA_EXCEEDED"];
const FINAL = [401, 403, 1000, 1002, 1003, 1007, 4001, "UNAUTHENTICATED", "PERMISSION_DENIED", "UNSUPPORTED_PROTOCOL"];
const now = () => performance.now();
const name = ({ task_id, epoch }) => `${task_id} ${epoch}`;

/** Mark a handler that takes any positional and keyword arguments, as a Python App can pass them. */
export const withArguments = (handler) => Object.assign(handler, { takesArguments: true });

export class Worker {
  #held = new Map(); // deliveries by name, from dispatch to finished
  #busy = 0; // places that are taken: also by a handler whose task is lost
  #asked = new Map(); // requests without an answer, by ref
  #ref = 0;
  #socket = null; // after welcome
  #welcome; // the last one: its session goes on
  #heard;
  #renewAt;
  #leaving = false; // it claims no more
  #left = false;

  /** handlers: name → async (payload, { task, signal }) => result. The signal says that the result is not wanted.
   *  A handler that is wrapped in withArguments gets { args, kwargs } instead of the payload. */
  constructor({ url, token, queues, handlers, capacity = 10 }) {
    Object.assign(this, { url: url.replace(/^http/, "ws"), token, queues, handlers, capacity });
  }

  /** Work until drain() is done. Throws when coming back is no use. */
  async run() {
    setInterval(() => this.#tick(), 100).unref();
    this.#claim();
    for (let pause = 500; ; pause = Math.min(10_000, pause * 2)) {
      const began = now();
      const { code, reason } = await this.#connection();
      if (this.#left) return;
      if (FINAL.includes(code) || FINAL.includes(reason)) throw new Error(`the server says ${code} ${reason}`);
      if (now() - began > 60_000) pause = 500;
      await sleep(Math.random() * pause);
    }
  }

  /** Take nothing more, finish what runs, leave. */
  async drain() {
    this.#leaving = true;
    while (!(await this.#ask({ type: "drain" })));
    this.#left = true;
    this.#socket?.close(1000);
  }

  /** One connection, to its end. */
  #connection() {
    return new Promise((resolve) => {
      const headers = { Authorization: `Bearer ${this.token}` };
      const options = { headers, perMessageDeflate: false, handshakeTimeout: 10_000 };
      const socket = new WebSocket(`${this.url}/v1/workers/connect`, "taskmq.worker.v1", options);
      socket.on("open", () => socket.send(JSON.stringify(this.#hello())));
      socket.on("message", (data) => this.#hear(socket, JSON.parse(data)));
      socket.on("unexpected-response", (_, { statusCode: code, statusMessage: reason }) => {
        resolve({ code, reason });
        socket.terminate();
      });
      socket.on("error", () => {}); // a close follows
      socket.on("close", (code, reason) => {
        this.#socket = null;
        for (const asked of this.#asked.values()) asked.resolve(null);
        this.#asked.clear();
        resolve({ code, reason: String(reason) });
      });
    });
  }

  #hello() {
    const capabilities = Object.entries(this.handlers).map(([handler, run]) => ({ handler, arguments: run.takesArguments }));
    const worker = { worker_id: `node-${process.pid}`, capabilities, capacity: this.capacity, resource_keys: true };
    const deliveries = [...this.#held.values()].map((held) => held.delivery);
    const resume = this.#welcome && { session_id: this.#welcome.session_id, deliveries };
    return { type: "hello", protocol: 1, ...worker, resume }; // JSON has no field that is undefined
  }

  #hear(socket, message) {
    this.#heard = now();
    if (message.type === "error") console.error(`${message.code}: ${message.message}`);
    const asked = this.#asked.get(message.ref);
    if (message.type === "welcome") {
      [this.#socket, this.#welcome, this.#ref, this.#renewAt] = [socket, message, 0, 0];
      message.lost.forEach((delivery) => this.#lose(delivery));
    } else if (message.type === "cancel") {
      this.#held.get(name(message))?.stop.abort();
    } else if (asked && message.type !== "draining") {
      asked.tasks.push(...(message.tasks ?? []));
      if (message.more) return;
      this.#asked.delete(message.ref);
      asked.resolve({ ...message, tasks: asked.tasks, sent: asked.sent });
    }
  }

  /** The answer to a request; null if the connection is lost before. */
  async #ask(message) {
    while (!this.#socket) await sleep(20);
    const ref = ++this.#ref;
    const answer = new Promise((resolve) => this.#asked.set(ref, { resolve, sent: now(), tasks: [] }));
    this.#socket.send(JSON.stringify({ ...message, ref }));
    return answer;
  }

  async #claim() {
    while (!this.#leaving) {
      const free = Math.min(100, this.capacity - this.#busy);
      const answer = free > 0 ? await this.#ask({ type: "claim", queues: this.queues, n: free }) : await sleep(5);
      const runs = {}; // of an ordered partition: each waits for the one before it
      for (const task of answer?.tasks ?? []) runs[task.run?.id ?? task.task_id] = this.#work(task, runs[task.run?.id]);
      await sleep(answer?.type === "error" || answer?.reason === "draining" ? 1000 : answer?.retry_after_ms ?? 0);
    }
  }

  async #work(task, before) {
    const delivery = { task_id: task.task_id, epoch: task.epoch };
    const held = { delivery, stop: new AbortController(), until: Infinity };
    this.#held.set(name(task), held);
    this.#busy++;
    this.#renewWithin(task.reserve_ms);
    await before;
    const started = await this.#say(held, { type: "start" });
    if (started?.type === "started") {
      [held.until, held.ends] = [started.lease_ms, task.timeout_ms ?? Infinity].map((ms) => started.sent + ms);
      this.#renewWithin(started.lease_ms);
      const finished = await this.#say(held, { type: "finish", ...(await this.#handle(task, held.stop.signal)) });
      if (["PAYLOAD_TOO_LARGE", "INVALID_ARGUMENT"].includes(finished?.code)) {
        const error = { type: finished.code, message: finished.message };
        await this.#say(held, { type: "finish", outcome: "dead", error });
      }
      finished?.released?.forEach((one) => this.#lose(one));
    }
    this.#held.delete(name(task));
    this.#busy--;
  }

  async #handle(task, signal) {
    try {
      const input = task.args ? { args: task.args, kwargs: task.kwargs } : task.payload;
      const result = (await this.handlers[task.handler](input, { task, signal })) ?? null;
      if (JSON.stringify(result).length > 3e5) throw new RangeError("the result is too large"); // or is no JSON
      return { outcome: "success", result };
    } catch (error) {
      const { name: type = "Error", message = String(error), stack = "" } = error ?? {};
      return { outcome: "retry", error: { type, message, traceback: stack } };
    }
  }

  /** Say something of a delivery until it is answered, over as many connections as it takes; nothing if it is lost. */
  async #say(held, message) {
    while (this.#held.get(name(held.delivery)) === held) {
      const answer = await this.#ask({ ...message, ...held.delivery });
      if (answer && !AGAIN.includes(answer.code)) return answer;
      if (answer) await sleep(answer.details?.retry_after_ms ?? 500);
    }
  }

  #lose(delivery) {
    this.#held.get(name(delivery))?.stop.abort();
    this.#held.delete(name(delivery));
  }

  #renewWithin(lease) {
    const most = Math.min(this.#welcome.heartbeat_ms, lease / 3);
    this.#renewAt = Math.min(this.#renewAt, now() + most * (0.8 + 0.2 * Math.random()));
  }

  async #tick() {
    for (const held of this.#held.values()) if (held.until < now()) this.#lose(held.delivery);
    if (!this.#socket || now() < this.#renewAt) return;
    if (now() - this.#heard > 2 * this.#welcome.heartbeat_ms) this.#socket.terminate(); // nobody is there
    this.#renewAt = now() + this.#welcome.heartbeat_ms * (0.8 + 0.2 * Math.random());
    const held = [...this.#held.values()];
    const answer = await this.#ask({ type: "renew", items: held.map((one) => one.delivery) });
    if (answer?.type !== "renewed") return;
    const until = answer.sent + answer.lease_ms;
    for (const one of held) if (one.ends) one.until = Math.max(one.until, Math.min(until, one.ends));
    this.#renewWithin(answer.lease_ms);
    answer.lost.forEach((delivery) => this.#lose(delivery));
    answer.cancel.forEach((delivery) => this.#held.get(name(delivery))?.stop.abort());
  }
}
