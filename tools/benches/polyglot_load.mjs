// The worker and the client of `bench polyglot`: node polyglot_load.mjs fdn|bullmq worker|client ADDRESS SECONDS

const IN_FLIGHT = 256;
const BATCH = 500;
const [system, role, address, seconds] = process.argv.slice(2);

const SYSTEMS = {
  async fdn() {
    const { connect } = await import("fdn-client");
    const client = await connect({ nodes: address, cluster: "bench", keyFile: "", timeout: "60s" });
    const one = async (value) => (await client.submit("add_one", { value })).result();
    return {
      work: () => client.work("add_one", ({ value }) => value + 1, { slots: IN_FLIGHT }),
      one,
      many: (values) => Promise.all(values.map(one)),
    };
  },
  async bullmq() {
    const { Queue, QueueEvents, Worker } = await import("bullmq");
    const { hostname: host, port } = new URL(address);
    const connection = { host, port: Number(port) };
    if (role === "worker") {
      return { work: () => new Worker("add", async (job) => job.data.value + 1, { connection, concurrency: IN_FLIGHT }) };
    }
    const queue = new Queue("add", { connection });
    const events = new QueueEvents("add", { connection, lastEventId: "0" });
    // One listener is cheaper than `waitUntilFinished`, which asks Redis once more for each job.
    const waiting = new Map();
    let lastId = 0;
    events.on("completed", ({ jobId, returnvalue }) => {
      waiting.get(jobId)(returnvalue);
      waiting.delete(jobId);
    });
    const many = async (values) => {
      const jobs = values.map((value) => ({ name: "add_one", data: { value }, opts: { jobId: `j${++lastId}` } }));
      const results = jobs.map(({ opts }) => new Promise((resolve) => waiting.set(opts.jobId, resolve)));
      await (jobs.length > 1 ? queue.addBulk(jobs) : queue.add(jobs[0].name, jobs[0].data, jobs[0].opts));
      return Promise.all(results);
    };
    return { one: async (value) => (await many([value]))[0], many };
  },
};

/** Repeats `turn` in several lanes, and returns the tasks a second. `turn` resolves to its number of right results. */
async function rate(lanes, spanS, turn) {
  const begunAt = performance.now();
  let count = 0;
  const lane = async () => {
    while (performance.now() < begunAt + 1000 * spanS) {
      const done = await turn();
      count += done;
    }
  };
  await Promise.all(Array.from({ length: lanes }, lane));
  return Math.round((1000 * count) / (performance.now() - begunAt));
}

function checked(results) {
  if (results.some((result, value) => result !== value + 1)) throw new Error("a task has a wrong result");
  return results.length;
}

const { work, one, many } = await SYSTEMS[system]();
if (role === "worker") {
  await work();
} else {
  const single = async () => checked([await one(0)]);
  const batch = async () => checked(await many([...Array(BATCH).keys()]));
  await single();
  await rate(8, seconds / 4, single);
  const lone = await rate(1, seconds / 2, single);
  const loaded = await rate(IN_FLIGHT, seconds, single);
  const batched = await rate(4, seconds, batch);
  process.stdout.write(`${JSON.stringify({ lone, loaded, batched })}\n`, () => process.exit());
}
