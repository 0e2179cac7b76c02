// The list of pages. Each `draw` takes the address and the overview feed. An `icon` is a path in a 16 by 16 box.
// A part's module adds pages by exporting `PAGES`. `place` orders a group's menu: 2 by default, smaller first.
// It adds cards to the overview by exporting `OVERVIEW`: functions that take the overview feed.
// It adds results to the search by exporting `SEARCH`: for each feed that takes `text`, a function of a `found` entry.

import { pageUrl } from "./address.js";
import { channelsPage } from "./channels.js";
import { locksPage, queuesPage } from "./claims.js";
import { consensusPage } from "./consensus.js";
import { logsPage, stacksPage } from "./debug.js";
import { eventsPage } from "./events.js";
import { saved } from "./feeds.js";
import { keysPage } from "./keys.js";
import { nodePage } from "./node.js";
import { overviewPage } from "./overview.js";
import { partModules } from "./parts.js";
import { servicePage } from "./service.js";
import { topologyPage } from "./topology.js";
import { empty, heading } from "./widgets.js";

const BLOCKS = partModules().flatMap((module) => module.OVERVIEW ?? []);
const drawOverview = (_, overview) => overviewPage(overview, BLOCKS);

// prettier-ignore
const PAGES = [
  { page: "overview", group: "Cluster", place: 0, title: "Overview", draw: drawOverview,
    icon: "M1 8h3l2-5 4 10 2-5h3" },
  { page: "topology", group: "Cluster", title: "Topology", draw: topologyPage, icon: "M6 2h4v4H6zM8 6v3l-5 4M8 9l5 4" },
  { page: "consensus", group: "Cluster", title: "Consensus", draw: consensusPage, icon: "M1 9l3 3 6-8M8 11l1 1 6-8" },
  { page: "channels", group: "Cluster", title: "Channels", draw: channelsPage, icon: "M2 6h12l-3-3M14 10H2l3 3" },
  { page: "stacks", group: "Debug", title: "Stacks", draw: stacksPage, icon: "M2 6l6-3 6 3-6 3zM2 10l6 3 6-3" },
  { page: "logs", group: "Debug", title: "Logs", draw: logsPage, icon: "M3 2h10v12H3zM6 6h4M6 9h4" },
  { page: "events", group: "Data", place: 0, title: "Events", draw: eventsPage, icon: "M9 2L3 9h5l-1 5 6-7H8z" },
  { page: "queues", group: "Data", title: "Queues", draw: queuesPage, icon: "M2 4h12M2 8h12M2 12h7" },
  { page: "locks", group: "Data", title: "Locks", draw: locksPage, icon: "M3 7h10v7H3zM5 7V5a3 3 0 016 0v2" },
  { page: "keys", group: "Data", title: "Keys", draw: keysPage, icon: "M2 3h12v10H2zM6 3v10M2 8h12" },
  { page: "service", under: "overview", title: "Service", draw: servicePage },
  { page: "node", under: "overview", title: "Node", draw: nodePage },
  ...partModules().flatMap((module) => module.PAGES ?? []),
];
const UNKNOWN = { title: "Not found", draw: () => [heading("Not found"), empty("No page has this address.")] };
const GROUPS = Map.groupBy(PAGES, ({ group }) => group);
const byPlace = (a, b) => (a.place ?? 2) - (b.place ?? 2);
const isOffered = ({ page }) => !saved || page in saved.menu;

export const MENU = [...GROUPS].flatMap(([group, pages]) => (group ? pages.filter(isOffered).sort(byPlace) : []));
export const menuUrl = (page) => saved?.menu[page] ?? pageUrl(page);
export const pageNamed = (name) => PAGES.find(({ page }) => page === name) ?? UNKNOWN;
