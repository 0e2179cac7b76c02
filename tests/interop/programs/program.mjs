// A program for both JavaScript clients, whose module is the first argument. ../README.md describes its commands.
import { createInterface } from "node:readline";

const [module, ...nodes] = process.argv.slice(2);
const { Client, connect } = await import(module);
const options = { cluster: "test" };
const client = await (connect?.({ ...options, nodes, keyFile: "", discover: false }) ?? Client.connect(nodes, options));

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, to, count] = line.split(" ");
  try {
    for (let number = 0; number < count; number++) await (verb === "flush" ? client.flush() : client[verb](to, number));
    console.log("ok");
  } catch (error) {
    if (!error.code) throw error;
    console.log("failed");
  }
}
await client.close();
