// `tsc --strict` must accept this program: each marked line is an error, and no other line is.

import { connect } from "fdn-client";
import type { Api } from "./api.js";

const client = await connect<Api>();
const lines = [{ articleId: "a", count: 2 }];

const sum: number = await client.call("math.add", { a: 1, b: 2 });
const run = await client.submit("bill", { lines, due: new Date(), size: "large" }, { after: "1h" });
const paidAt: Date = (await run.result()).paid_at;
const count: number = await client.actor("cart", "ann").add({ count: sum });
for await (const number of client.stream("math.count", count)) number.toFixed();
await client.work("count_words", ({ text }) => text.split(" ").length, { retries: paidAt.getDay() });
await client.publish("orders.eu.paid", { articleId: "a" });

// @ts-expect-error a misspelt task
await client.submit("count_word", { text: "a" });
// @ts-expect-error an argument of the wrong type
await client.submit("count_words", { text: 5 });
// @ts-expect-error a missing argument
await client.submit("bill", { lines });
// @ts-expect-error a value that the enumeration lacks
await client.submit("bill", { lines, due: new Date(), size: "huge" });
// @ts-expect-error a misspelt option
await client.submit("count_words", { text: "a" }, { delay: "1h" });
// @ts-expect-error a result that is used as another type
(await run.result()).total.toUpperCase();
// @ts-expect-error a worker's result of the wrong type
await client.work("count_words", ({ text }) => text);
// @ts-expect-error a misspelt argument of a service
await client.call("math.add", { a: 1, c: 2 });
// @ts-expect-error a misspelt method of an actor
await client.actor("cart", "ann").ad({ count: 1 });
// @ts-expect-error an event that its subscriber cannot read
await client.publish("orders.eu.paid", { articleId: 7 });
