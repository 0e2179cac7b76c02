// The Node.js process of `sim values`. For each address on its input, it serves `relay` there, which returns its value.
import { createInterface } from "node:readline";
import { connect } from "fdn-client";

let client;
for await (const address of createInterface({ input: process.stdin })) {
  await client?.close();
  client = address ? await connect(address) : undefined;
  await client?.serve("relay", (value) => value);
  console.log("ready");
}
await client?.close();
