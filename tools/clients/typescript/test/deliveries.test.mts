import assert from "node:assert/strict";
import { test } from "node:test";
import { SeenIds } from "../src/deliveries.js";

test("a publisher's repetition is dropped if it is known, or older than an event of its key", () => {
  const seen = new SeenIds(() => true);
  const terms = [
    ["publisher", 1, "", false],
    ["publisher", 1, "", true],
    ["publisher", 4, "key", false],
    ["publisher", 2, "key", true],
    ["publisher", 3, "other", true],
    undefined,
  ];
  assert.deepEqual(
    terms.map((it) => seen.isRepeated(it)),
    [false, true, false, true, false, false],
  );
});
