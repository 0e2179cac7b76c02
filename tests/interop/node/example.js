// A program for this client. It needs the app of ../apps.py: node example.js ENDPOINT CLUSTER

import { Client } from "./fdn.js";

const client = await Client.connect([process.argv[2]], { cluster: process.argv[3], name: "shop" });

console.log(await client.call("math.add", { a: 2, b: 3 }));
for await (const number of client.stream("count", { n: 3 })) console.log(number);

await client.serve("text.upper", (text) => text.toUpperCase());
console.log(await client.call("text.upper", "hello"));

await client.subscribe("orders.*.created", (event) => {
  console.log(event.subject, event.body);
  client.close();
});
await client.publish("orders.eu.created", { total: 12.5 });
