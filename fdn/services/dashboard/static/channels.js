// The four channels: traffic and back-pressure in the cluster, and each link of one node.

import { period } from "./address.js";
import { bytes, millis } from "./format.js";
import * as ui from "./widgets.js";

const CHANNELS = [
  ui.column("Channel", "name", (name, row) => [ui.mark(row.dropped || row.malformed ? "warn" : "ok"), name]),
  ui.figure("Sent/s", "sent"),
  ui.figure("Received/s", "received"),
  ui.figure("Bytes sent/s", "sent_bytes", bytes),
  ui.figure("Queued", "queued"),
  ui.figure("Credit stalls/s", "stalls"),
  ui.figure("Dropped/s", "dropped"),
  ui.figure("Malformed/s", "malformed"),
];
const LINKS = [
  ui.column("Peer", "peer", (name, row) => [
    ui.mark(row.congested ? "warn" : "ok"),
    ui.nodeLink(name),
    row.via.length > 0 && ui.quiet(` via ${row.via.join(", ")}`),
  ]),
  ui.column("Channel", "channel", ui.tag),
  ui.figure("Sent", "messages_sent"),
  ui.figure("Bytes sent", "bytes_sent", bytes),
  ui.figure("Queued", "queued_messages"),
  ui.figure("Credit", "credit_messages"),
  ui.figure("Credit stalls", "credit_stalls"),
  ui.figure("Dropped", "dropped"),
  ui.figure("Round trip", "rtt_us", (us) => millis(us && us / 1000)),
];

export const channelsPage = ({ node }, { served_by }) => [
  ui.heading("Channels", ui.filter("Node", "node")),
  ui.live("channels", { node, ...period() }, ({ channels, links, omitted }) => [
    ui.card(`Traffic of ${node ?? "all nodes"}`, ui.table("channels", ui.rowsOf(channels), CHANNELS)),
    ui.card(
      `Links of ${node ?? served_by}`,
      ui.table("links", ui.rowsOf(links), LINKS, { none: "This node has no links." }),
      omitted > 0 && ui.quiet(`${omitted} quieter links are not shown`),
    ),
  ]),
];
