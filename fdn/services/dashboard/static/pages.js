// The list of pages. Each `draw` takes the address and the overview feed. An `icon` is a path in a 16 by 16 box.

import { alertsPage } from "./alerts.js";
import { channelsPage } from "./channels.js";
import { configPage } from "./config.js";
import { consensusPage } from "./consensus.js";
import { logsPage, stacksPage } from "./debug.js";
import { eventsPage } from "./events.js";
import { keysPage } from "./keys.js";
import { nodePage } from "./node.js";
import { overviewPage } from "./overview.js";
import { servicePage } from "./service.js";
import { streamPage, streamsPage } from "./streams.js";
import { topologyPage } from "./topology.js";
import { tracePage, tracesPage } from "./traces.js";
import { empty, heading } from "./widgets.js";

// prettier-ignore
const PAGES = [
  { page: "overview", group: "Cluster", title: "Overview", draw: overviewPage, icon: "M1 8h3l2-5 4 10 2-5h3" },
  { page: "alerts", group: "Cluster", title: "Alerts", draw: alertsPage, icon: "M2 11l2-2V6a4 4 0 018 0v3l2 2zM7 14h2" },
  { page: "topology", group: "Cluster", title: "Topology", draw: topologyPage, icon: "M6 2h4v4H6zM8 6v3l-5 4M8 9l5 4" },
  { page: "consensus", group: "Cluster", title: "Consensus", draw: consensusPage, icon: "M1 9l3 3 6-8M8 11l1 1 6-8" },
  { page: "channels", group: "Cluster", title: "Channels", draw: channelsPage, icon: "M2 6h12l-3-3M14 10H2l3 3" },
  { page: "traces", group: "Debug", title: "Traces", draw: tracesPage, icon: "M2 4h8M5 8h6M9 12h5" },
  { page: "stacks", group: "Debug", title: "Stacks", draw: stacksPage, icon: "M2 6l6-3 6 3-6 3zM2 10l6 3 6-3" },
  { page: "logs", group: "Debug", title: "Logs", draw: logsPage, icon: "M3 2h10v12H3zM6 6h4M6 9h4" },
  { page: "events", group: "Data", title: "Events", draw: eventsPage, icon: "M9 2L3 9h5l-1 5 6-7H8z" },
  { page: "streams", group: "Data", title: "Streams", draw: streamsPage, icon: "M2 4v8M5 4v8M8 4v8M11 4l3 4-3 4" },
  { page: "keys", group: "Data", title: "Keys", draw: keysPage, icon: "M2 3h12v10H2zM6 3v10M2 8h12" },
  { page: "config", group: "Data", title: "Configuration", draw: configPage, icon: "M2 5h12M2 11h12M6 3v4M10 9v4" },
  { page: "service", under: "overview", title: "Service", draw: servicePage },
  { page: "node", under: "overview", title: "Node", draw: nodePage },
  { page: "stream", under: "streams", title: "Stream", draw: streamPage },
  { page: "trace", under: "traces", title: "Trace", draw: tracePage },
];
const UNKNOWN = { title: "Not found", draw: () => [heading("Not found"), empty("No page has this address.")] };

export const MENU = PAGES.filter(({ group }) => group);
export const pageNamed = (name) => PAGES.find(({ page }) => page === name) ?? UNKNOWN;
