// The note of each member.

import * as ui from "./widgets.js";

const COLUMNS = [ui.column("Node", "name", ui.nodeLink), ui.prose("Note", "text")];
const draw = ({ notes }) => ui.table("notes", ui.rowsOf(notes), COLUMNS);
const notesPage = () => [ui.heading("Notes"), ui.card("Members", ui.live("notes", {}, draw))];

export const PAGES = [{ page: "notes", group: "Data", title: "Notes", draw: notesPage, icon: "M3 4h10M3 8h10M3 12h6" }];
