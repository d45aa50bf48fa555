// Draws view.json (see run_view.h). All text becomes text nodes, so a learner id or a metric's name is never read as HTML.
"use strict";

const REFRESH_MS = 1000;
const PATIENCE_MS = 10000;
const WIDTH = 1000; // of every drawing, in its own units
const HEIGHT = 100;

let unit = "tokens"; // what the run's counts stand for
const byId = (id) => document.getElementById(id);

function filled(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}
const html = (tag, attributes, ...children) => filled(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const drawing = (shapes) => svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" }, ...shapes);

// ---- numbers as text; null is a value that is not known ----

const known = (format) => (value) => (value === null ? "–" : format(value));
const count = known((value) => value.toLocaleString("en-US", value < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 }));
const precise = known((value) => value.toPrecision(4));
const percent = known((value) => `${Math.round(100 * value)}%`);
function short(value) {
  const extreme = value !== 0 && (Math.abs(value) < 1e-3 || Math.abs(value) >= 1e15);
  return value.toLocaleString("en-US", { notation: extreme ? "scientific" : "compact", maximumSignificantDigits: 5 });
}
const bitRate = known((bytes) => {
  const power = Math.max(0, Math.min(3, Math.floor(Math.log10(8 * bytes) / 3)));
  return `${count((8 * bytes) / 1000 ** power)} ${["", "k", "M", "G"][power]}bit/s`;
});

function duration(seconds) {
  if (seconds < 1) return `${Math.round(1000 * seconds)} ms`;
  if (seconds < 120) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

// ---- charts ----

const isRecord = () => byId("record") !== null; // This page is the report of a run, and no syncer serves it.
const timeAxis = (now) => html("div", { class: "axis" }, html("span", {}, "start"), html("span", {}, `after ${duration(now.at_s)}`));
const xOf = (at, now) => (WIDTH * at) / (now.at_s || 1);

// `lines` maps keys of the history to CSS classes. The scale includes the values of `including`.
function chart(history, { title, value, note, lines, format, including, skipsRepeats = false }) {
  const now = history.at(-1);
  const values = Object.keys(lines).flatMap((key) => history.map((point) => point[key]).filter((one) => one !== null));
  const low = Math.min(...values, ...including);
  const high = Math.max(...values, ...including);
  const paths = Object.entries(lines).map(([key, style]) => {
    const steps = history.map((point, index) => {
      if (point[key] === null || (skipsRepeats && point[key] === history[index - 1]?.[key])) return "";
      const to = `${xOf(point.at_s, now)} ${HEIGHT * (high > low ? (high - point[key]) / (high - low) : 1)}`;
      return index > 0 && history[index - 1][key] !== null ? `L${to}` : `M${to}h0`;
    });
    return svg("path", { class: style, d: steps.join("") });
  });
  const tick = (at) => html("div", { class: "axis" }, values.length ? format(at) : "\u00a0");
  const bottom = html("div", { class: "axis" }, tick(low), html("span", {}, `over ${duration(now.at_s)}`));
  return html("section", {}, html("h2", {}, title), html("strong", {}, value), html("small", {}, note), tick(high), drawing(paths), bottom);
}

function lossNote(view, now) {
  if (view.learners.some((learner) => !learner.loss_finite)) return "A learner reports a loss that is not finite.";
  return now.loss === null ? "No training learner calls optimizer.report_loss(loss)." : "mean of the learners, with the lowest and highest";
}

// A young run syncs more often than its fitted interval says.
const fittedText = (name, values) => `${name === "sync_every" ? "at most " : ""}${values.join(" or ")}`;

// A report gives each rate over the whole run. The last sample may be of a moment in which all went well, or nothing did.
function overWholeRun(history) {
  const { rounds, tokens } = history.at(-1); // The syncer may have stayed for long after the last merge.
  const [first, last] = [history[0], history.find((point) => point.rounds === rounds && point.tokens === tokens)];
  const ratio = (amount, per) => (per > 0 ? Math.max(0, amount) / per : null);
  const timed = history.slice(1).map((point, index) => [point.effective_sync_every, point.at_s - history[index].at_s]).filter(([steps]) => steps);
  const sum = (of) => timed.reduce((total, one) => total + of(one), 0);
  return {
    loss: history.findLast((point) => point.loss !== null)?.loss ?? null,
    tokens_per_s: ratio(last.tokens - first.tokens, last.at_s),
    bytes_in_per_s: ratio(last.bytes_in, last.at_s),
    bytes_out_per_s: ratio(last.bytes_out, last.at_s),
    completeness: ratio(last.contributions, last.expected),
    effective_sync_every: ratio(sum(([steps, seconds]) => steps * seconds), sum(([, seconds]) => seconds)),
  };
}

function charts(view, now) {
  const span = isRecord() ? ", over the whole run" : "";
  const loss = { title: "Loss", value: precise(now.loss), note: lossNote(view, now),
    lines: { loss_min: "faint", loss_max: "faint", loss: "" }, format: precise, including: [], skipsRepeats: true };
  return [
    ...(isRecord() && lossPoints(view.history).length >= 2 ? [] : [loss]),
    { title: `${unit[0].toUpperCase()}${unit.slice(1)} per second`, value: count(now.tokens_per_s), note: `of all learners${span}`,
      lines: { tokens_per_s: "" }, format: count, including: [0] },
    { title: "Completeness of rounds", value: percent(now.completeness), note: `of the expected contributions were in their round${span}`,
      lines: { completeness: "" }, format: percent, including: [0, 1] },
    { title: "Link use of the syncer", value: `${bitRate(now.bytes_in_per_s)} in`, note: `${bitRate(now.bytes_out_per_s)} out (amber)${span}`,
      lines: { bytes_out_per_s: "second", bytes_in_per_s: "" }, format: bitRate, including: [0] },
    { title: "Effective sync interval", value: `${count(now.effective_sync_every)} steps`,
      note: `${isRecord() ? "on average; " : view.sync_interval_s ? `${duration(view.sync_interval_s)}; ` : ""}sync_every is ${view.fitted?.sync_every ? fittedText("sync_every", view.fitted.sync_every) : view.sync_every}`,
      lines: { effective_sync_every: "" }, format: count, including: [0, 2 * view.sync_every] },
  ].map((one) => chart(view.history, one));
}

// ---- loss against tokens ----

// About five round values.
function ticks(low, high) {
  const unit = 10 ** Math.floor(Math.log10((high - low) / 6));
  const step = [1, 2, 5, 10].find((factor) => (high - low) / (factor * unit) <= 6) * unit;
  return Array.from({ length: 7 }, (_, index) => (Math.ceil(low / step) + index) * step).filter((value) => value <= high);
}

// A run that went back to a snapshot has abandoned the points beyond it. A script may report its loss less often than this page samples
// it, so a repeated value is no new point.
function lossPoints(history) {
  const points = [];
  for (const { tokens, loss_sum, losses } of history.filter((point) => point.losses > 0)) {
    while (points.length && points.at(-1).tokens >= tokens) points.pop();
    const loss = loss_sum / losses;
    if (!points.length || Math.abs(loss - points.at(-1).loss) > 1e-9 * Math.abs(loss)) points.push({ tokens, loss });
  }
  return points;
}

// `points` are pairs of tokens and a value, which is null if it is not finite. The scale includes the values of `scale`.
function plot(view, points, { scale, width = WIDTH, height = 190, dots = false }) {
  const end = Math.max(1, view.tokens, points.at(-1)[0]);
  const [least, most] = scale.length ? [Math.min(...scale), Math.max(...scale)] : [0, 0];
  const margin = Math.max(0.08 * (most - least), 1e-3 * Math.abs(most)) || 1;
  const [low, high] = [least - margin, most + margin];
  const [left, right, top, bottom] = [52, width - 20, 6, height];
  const x = (tokens) => left + (right - left) * Math.min(1, tokens / end);
  const y = (value) => top + (bottom - top) * ((high - value) / (high - low) || 0);
  const rule = (d, at, text) => [svg("path", { class: "rule", d }), svg("text", at, text)];
  const mark = (kind, d, text) => svg("path", { class: `mark ${kind}`, d }, svg("title", {}, text));
  const band = (one) => `M${x(one.tokens)} ${top}V${bottom}${one.kind === "refused" ? `H${x(one.until)}V${top}z` : ""}`;
  const line = (joins) => points.map(([tokens, value], index) => (value === null ? "" : `${joins(index) ? "L" : "M"}${x(tokens)} ${y(value)}h0`));
  return svg("svg", { class: "plot", viewBox: `0 0 ${width} ${bottom + 16}` },
    ...ticks(low, high).flatMap((at) => rule(`M${left} ${y(at)}H${right}`, { x: left - 5, y: y(at) + 3, "text-anchor": "end" }, short(at))),
    ...ticks(0, end).flatMap((at) => rule(`M${x(at)} ${top}V${bottom}`, { x: x(at), y: bottom + 13, "text-anchor": "middle" }, short(at))),
    ...view.curves.marks.map((one) => mark(one.kind, band(one), markText(one))),
    ...view.curves.snapshots.filter((one) => one.forked_at === null).map((one) => mark("snapshot", `M${x(one.tokens)} ${bottom - 8}l4 8h-8z`, one.path)),
    ...points.filter(([, value]) => value === null).map(([tokens]) => mark("not-finite", `M${x(tokens) - 3} ${top}l6 6m0 -6l-6 6`, "not finite")),
    svg("path", { d: line((index) => index > 0 && points[index - 1][1] !== null).join("") }),
    ...(dots ? [svg("path", { class: "dots", d: line(() => false).join("") })] : []));
}

// The plot leaves out a steep start, which would flatten the rest.
function lossCurve(view) {
  const points = lossPoints(view.history);
  if (points.length < 2) return [];
  const highest = Math.max(...points.slice(Math.floor(points.length / 25)).map((point) => point.loss));
  const shown = points.slice(points.findLastIndex((point) => point.loss > highest) + 1);
  const cut = shown.length < points.length ? `. The plot begins at ${precise(shown[0].loss)}.` : "";
  const title = `Training loss against ${unit}: from ${precise(points[0].loss)} to ${precise(points.at(-1).loss)}${cut}`;
  return [html("h2", {}, title), plot(view, shown.map((point) => [point.tokens, point.loss]), { scale: shown.map((point) => point.loss) })];
}

// ---- reported metrics, marks and snapshots (see curves.h) ----

const metricText = (value) => (value === null ? "not finite" : precise(value));
const lossesFirst = (names) => [...new Set(names)].sort().sort((a, b) => b.endsWith("loss") - a.endsWith("loss"));

// Each metric with several values has a plot, and all others share one box.
function metricPlots(view) {
  const { figures } = view.curves;
  const names = lossesFirst(Object.keys(figures));
  const title = (name) => {
    const [tokens, value] = figures[name].at(-1);
    return html("h2", {}, html("strong", {}, `${name} ${metricText(value)}`), " ", html("span", {}, `at ${count(tokens)} ${unit}`));
  };
  const plots = names.filter((name) => figures[name].length > 1).map((name, index) => {
    const points = figures[name];
    const scale = points.map((point) => point[1]).filter((one) => one !== null);
    return html("section", {}, title(name), plot(view, points, { scale, dots: points.length <= 60, ...(index > 0 && { width: 330, height: 110 }) }));
  });
  const single = names.filter((name) => figures[name].length === 1);
  return single.length ? [...plots, html("section", {}, ...single.map(title))] : plots;
}

function markText({ kind, tokens, until, learner, cause }) {
  if (kind === "restart") return `The run restarted at ${count(tokens)} ${unit}.`;
  if (kind === "back") return `The run went back to ${count(tokens)} ${unit}, from ${count(until)}.`;
  return `Work of '${learner}' was refused (${cause}) ${until > tokens ? `from ${count(tokens)} to` : "at"} ${count(until)} ${unit}.`;
}

const markLines = (marks) =>
  [...marks].sort((a, b) => b.tokens - a.tokens).map((one) => html("div", {}, html("strong", { class: one.kind }, "| "), markText(one)));

function snapshotTable(snapshots) {
  if (!snapshots.length) return [];
  const names = lossesFirst(snapshots.flatMap((one) => Object.keys(one.figures)));
  const cell = (metric) => html("td", {}, metric ? `${metricText(metric.value)} at ${count(metric.tokens)}` : "–");
  const rows = snapshots.map(({ path, tokens, forked_at, figures }) =>
    html("tr", { class: forked_at === null ? "" : "abandoned" },
      html("td", {}, forked_at === null ? path : `${path} (abandoned)`),
      html("td", {}, count(tokens)),
      ...names.map((name) => cell(Object.hasOwn(figures, name) && figures[name]))));
  const head = html("tr", {}, ...["snapshot", unit, ...names].map((text) => html("th", {}, text)));
  const title = names.length ? `Snapshots, with the nearest metrics and the ${unit} at which those were measured` : "Snapshots";
  return [html("h2", {}, html("span", { class: "snapshot" }, "△ "), title), html("table", {}, head, ...rows)];
}

// ---- the timeline ----

function bar(from, to, now, style, top = 0, height = HEIGHT) {
  const width = Math.max(xOf(to - from, now), 3);
  return svg("rect", { class: style, x: Math.min(xOf(from, now), WIDTH - width), width, y: top, height });
}

const columns = () => document.querySelectorAll("thead th").length;

function learnerRow(learner, now) {
  const bars = learner.timeline.map(([at, state], index) => bar(at, learner.timeline[index + 1]?.[0] ?? now.at_s, now, state));
  const loss = learner.loss_finite ? precise(learner.loss) : "not finite";
  const rates = isRecord() ? [] : [count(learner.tokens_per_s), percent(learner.in_rounds), percent(learner.link_use)];
  const cells = [count(learner.step), loss, ...rates, drawing(bars)].map((content) => html("td", {}, content));
  return html("tr", {}, html("td", {}, learner.id), html("td", { class: learner.state }, learner.state), ...cells);
}

// The launcher names the learners of a joined site SITE.learner-N.
function learnerRows(learners, now) {
  const siteOf = (learner) => learner.id.match(/^([^.]+)\.learner-\d+$/)?.[1] ?? "";
  const sites = [...new Set(learners.map(siteOf))].sort();
  return sites.flatMap((site) => {
    const heading = html("tr", {}, html("th", { colspan: columns() }, site ? `site ${site}` : "first site"));
    const rows = learners.filter((learner) => siteOf(learner) === site).map((learner) => learnerRow(learner, now));
    return sites.at(-1) ? [heading, ...rows] : rows;
  });
}

// One bar for each sample with merged rounds, divided into the complete and the incomplete ones.
function roundRows(view, now) {
  const bars = view.history.slice(1).flatMap((point, index) => {
    const before = view.history[index];
    if (point.rounds === before.rounds) return [];
    const incomplete = (HEIGHT * (point.incomplete_rounds - before.incomplete_rounds)) / (point.rounds - before.rounds);
    const from = before.at_s + 0.15 * (point.at_s - before.at_s);
    return [bar(from, point.at_s, now, "late", 0, incomplete), bar(from, point.at_s, now, "training", incomplete, HEIGHT - incomplete)];
  });
  const row = (text, content) => html("tr", {}, html("td", { colspan: columns() - 1 }, text), html("td", {}, content));
  return [row("rounds", drawing(bars)), row(view.learners_omitted ? `${view.learners_omitted} more learners are not shown.` : "", timeAxis(now))];
}

// ---- the dashboard ----

function summaryText(view, now) {
  if (isRecord()) return `${count(now.rounds)} rounds merged in ${duration(now.at_s)}`;
  return `${view.learners_training} training · ${view.shards_answering} of ${view.shards} syncer shards · ` +
    `${count(view.rounds_merged)} rounds merged since the syncer started`;
}

const hasEnd = (view) => Boolean(view.budget || view.share_of_plan);
const shareDone = (view) => Math.min(1, view.budget ? view.tokens / view.budget : (view.share_of_plan ?? 0));

function progressText(view) {
  const share = hasEnd(view) ? ` (${Math.floor(1000 * shareDone(view)) / 10}%)` : "";
  const left = view.left_s === null || isRecord() ? "" : `, ${duration(view.left_s)} left`;
  return `${count(view.tokens)}${view.budget ? ` of ${count(view.budget)}` : ""} ${unit}${share}${left}`;
}

function show(id, children) {
  byId(id).replaceChildren(...children);
  byId(id).hidden = !children.length;
}

function draw(view) {
  unit = view.unit ?? "tokens";
  if (!isRecord()) byId("speed").textContent = `${unit}/s`;
  const now = view.history.at(-1);
  document.title = `diloco ${view.run_id}`;
  byId("run").textContent = view.run_id;
  byId("summary").textContent = summaryText(view, now);
  byId("limit").textContent = view.limit.sentence;
  byId("limit").className = view.limit.cause;
  const fitted = Object.entries(view.fitted ?? {}).map(([name, values]) => `${name} = ${fittedText(name, values)}`).join(", ");
  Object.assign(byId("fitted"), { hidden: !fitted, textContent: `The preset has chosen ${fitted}.` });
  for (const id of ["data", "differences"]) show(id, (view[id] ?? []).map((sentence) => html("div", {}, sentence)));
  byId("tokens").textContent = progressText(view);
  Object.assign(byId("bar"), { hidden: !hasEnd(view), value: shareDone(view) });
  byId("charts").replaceChildren(...charts(view, isRecord() ? overWholeRun(view.history) : now));
  byId("learners").replaceChildren(...learnerRows(view.learners, now));
  show("figures", metricPlots(view));
  show("curve", lossCurve(view));
  show("marks", markLines(view.curves.marks));
  show("snapshots", snapshotTable(view.curves.snapshots));
  byId("rounds").replaceChildren(...roundRows(view, now));
}

async function refresh() {
  try {
    const reply = await fetch("view.json", { signal: AbortSignal.timeout(PATIENCE_MS) });
    if (!reply.ok) throw new Error(await reply.text());
    draw(await reply.json());
    byId("offline").hidden = true;
  } catch (error) {
    byId("offline").textContent = `The syncer does not answer, so this page is out of date (${error.message.trim()}). It keeps trying.`;
    byId("offline").hidden = false;
  }
  setTimeout(refresh, REFRESH_MS);
}

if (isRecord()) {
  for (const heading of document.querySelectorAll("th.rate")) heading.remove();
  draw(JSON.parse(byId("record").textContent));
} else {
  refresh();
}
