// Ranks the results of the site's search: guides before reference, and a page's title before its headings.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: {},
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score([page, title, , , score]) {
    const stemmer = new Stemmer();
    const stems = (text) => (text.toLowerCase().match(/\w+/g) ?? []).map((word) => stemmer.stemWord(word));
    const asked = stems(new URLSearchParams(location.search).get("q") ?? "");
    const isInTitle = (text) => asked.every((stem) => stems(text).includes(stem));
    const isGuide = !/^docs\/(reference|spec|adr|explanation|README)|^CHANGELOG/.test(page);
    return score + 12 * isGuide + 10 * isInTitle(title.split(" > ")[0]) + 5 * isInTitle(title);
  },
};
