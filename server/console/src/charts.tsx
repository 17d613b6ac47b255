import { type MouseEvent, type RefObject, useEffect, useLayoutEffect, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { type Schema, url, useRead, useSession } from "./api";
import { count, duration, number } from "./format";
import { Card, Empty, Load, Select } from "./parts";
import { navigate, nodePath, useParam } from "./router";

/** Returns an element's width and the theme. A canvas must be drawn again when either changes. */
export function useSurface(element: RefObject<HTMLElement | null>) {
  const [width, setWidth] = useState(0);
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  useEffect(() => {
    const size = new ResizeObserver(([entry]) => setWidth(Math.floor(entry.contentRect.width)));
    const colors = new MutationObserver(() => setTheme(document.documentElement.dataset.theme));
    size.observe(element.current!);
    colors.observe(document.documentElement, { attributes: true });
    return () => {
      size.disconnect();
      colors.disconnect();
    };
  }, [element]);
  return { width, theme };
}

export const color = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
export const plainAxis = () => ({
  stroke: color("muted"),
  grid: { stroke: color("line"), width: 1 },
  ticks: { show: false },
});

type Line = [label: string, color: string, values: (number | null)[] | null];

/** Returns the indexes of the values that have no neighbor, and thus no line. */
function alone(plot: uPlot, series: number): number[] {
  const values = plot.data[series] as (number | null)[];
  return values.flatMap((v, i) => (v !== null && values[i - 1] == null && values[i + 1] == null ? i : []));
}

function Chart({ title, traffic, lines }: { title: string; traffic: Schema["console.Traffic"]; lines: Line[] }) {
  const box = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const { width, theme } = useSurface(box);
  const values = lines.map(([, , values]) => values ?? []);
  const data: uPlot.AlignedData = [values[0].map((_, i) => traffic.Start + i * traffic.Step), ...values];

  useEffect(() => {
    if (!width) return;
    const axis = plainAxis();
    const days = traffic.Step > 3600;
    const time = (t: number) =>
      new Date(t * 1000).toLocaleString([], days ? { month: "short", day: "numeric" } : { timeStyle: "short" });
    const latest = (u: uPlot, i: number) => (u.data[i] as (number | null)[]).slice(-3).findLast((v) => v !== null);
    const options: uPlot.Options = {
      width,
      height: 160,
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_, _min, max) => [0, max ? max * 1.1 : 1] } },
      axes: [
        { ...axis, size: 28, space: 90, grid: { show: false }, values: (_, ticks) => ticks.map(time) },
        { ...axis, size: 46, values: (_, ticks) => ticks.map((v) => (v < 1000 ? number(v, 3) : `${v / 1000}k`)) },
      ],
      series: [
        { label: "At", value: (_, t) => (t ? time(t) : "now") },
        ...lines.map(([label, name]): uPlot.Series => ({
          label,
          stroke: color(name),
          width: 2,
          points: { show: false, filter: alone, size: 5, fill: color(name) },
          value: (u, v, i, at) => {
            const shown = at === null ? latest(u, i) : v;
            return shown == null ? "–" : number(shown, 2);
          },
        })),
      ],
    };
    plot.current = new uPlot(options, data, box.current!);
    return () => plot.current!.destroy();
  }, [width, theme, traffic.Step]);
  useEffect(() => plot.current?.setData(data), [traffic]);

  return (
    <figure className="chart">
      <figcaption>{title}</figcaption>
      <div ref={box} />
    </figure>
  );
}

/** Precision and recall against the threshold. Without a cursor, the legend shows the best threshold. */
export function ThresholdChart({ version, curve }: { version: number; curve: Schema["apitype.ThresholdCurve"] }) {
  const box = useRef<HTMLDivElement>(null);
  const { width, theme } = useSurface(box);
  useEffect(() => {
    if (!width) return;
    const thresholds = curve.Thresholds ?? [];
    const value: uPlot.Series.Value = (u, v, i) => (v ?? u.data[i][thresholds.indexOf(curve.Best)])?.toFixed(2);
    const options: uPlot.Options = {
      width,
      height: 200,
      cursor: { y: false, drag: { x: false } },
      scales: { x: { time: false, range: [0, 1] }, y: { range: [0, 1.02] } },
      axes: [{ ...plainAxis(), size: 28 }, plainAxis()],
      series: [
        { label: "Threshold", value },
        { label: "Precision", value, stroke: color("used"), width: 2, points: { show: false } },
        { label: "Recall", value, stroke: color("idle"), width: 2, points: { show: false }, dash: [6, 4] },
      ],
    };
    const plot = new uPlot(options, [thresholds, curve.Precision ?? [], curve.Recall ?? []], box.current!);
    return () => plot.destroy();
  }, [width, theme, curve]);

  return (
    <figure className="chart">
      <figcaption>
        Version {version} was scored at {curve.Used}. The best threshold, by F1 score, is {curve.Best}.
      </figcaption>
      <div ref={box} />
    </figure>
  );
}

/** The requests for one model, or for all that the token may read. */
export function Traffic({ model = "" }: { model?: string }) {
  const [period, setPeriod] = useParam("period", "10m");
  const traffic = useRead<Schema["console.Traffic"]>(
    url`/v1/console/traffic?model=${model}&period=${period}`,
    [],
    period === "10m" ? 5000 : 60_000,
  );
  const periods: [string, string][] = [
    ["10m", "10 minutes"],
    ["1h", "hour"],
    ["24h", "day"],
    ["168h", "week"],
  ];
  return (
    <Card
      title="Inference"
      aside={
        useSession().History ? (
          <Select label="Last" value={period} set={setPeriod} options={periods} />
        ) : (
          <span className="muted">Last 10 minutes</span>
        )
      }
    >
      <Load from={traffic}>
        {(t) =>
          t.Requests?.some(Boolean) ? (
            <div className="columns">
              <Chart
                title="Requests per second"
                traffic={t}
                lines={[
                  ["All", "used", t.Requests],
                  ["Failed", "broken", t.Errors?.map((v) => v || null) ?? null],
                ]}
              />
              <Chart
                title="Latency in milliseconds"
                traffic={t}
                lines={[
                  ["Mean", "shared", t.Mean],
                  ["p99", "idle", t.P99],
                ]}
              />
            </div>
          ) : (
            <Empty>No requests in this period.</Empty>
          )
        }
      </Load>
    </Card>
  );
}

// The states of a GPU, by their letter.
const gpuStates: Record<string, string> = { u: "used", s: "shared", i: "idle", f: "free", t: "taken", b: "broken" };

function tally(letters: string): [state: string, n: number][] {
  return Object.entries(gpuStates).map(([letter, state]) => [state, letters.split(letter).length - 1]);
}

const describe = (letters: string) =>
  tally(letters)
    .filter(([, n]) => n)
    .map(([state, n]) => `${number(n)} ${state}`)
    .join(", ");

export const GPUStrip = ({ letters }: { letters: string }) =>
  letters && (
    <span className="strip" role="img" aria-label={describe(letters)} title={describe(letters)}>
      {[...letters].map((letter, i) => (
        <i key={i} className={`swatch ${gpuStates[letter]}`} />
      ))}
    </span>
  );

/** Draws a square for each GPU, and a block for each node. A canvas stays fast with thousands of them. */
export function HeatMap({ nodes }: { nodes: Schema["console.NodeGPUs"][] }) {
  const box = useRef<HTMLDivElement>(null);
  const canvas = useRef<HTMLCanvasElement>(null);
  const { width, theme } = useSurface(box);
  const [pointed, setPointed] = useState<number>();
  const letters = nodes.map((n) => n.GPUs).join("");

  const named = nodes.length <= 40;
  const cell = named ? 24 : nodes.length <= 200 ? 12 : 6;
  const most = Math.max(...nodes.map((n) => n.GPUs.length));
  const across = Math.min(named || nodes.length <= 200 ? 4 : 8, most);
  const label = named ? 18 : 0;
  const least = Math.max(named ? 100 : 0, across * cell) + cell / 2;
  const perRow = Math.max(1, Math.floor(width / least));
  const blockWidth = Math.floor(width / perRow);
  const blockHeight = label + Math.ceil(most / across) * cell + cell / 2;
  const height = Math.ceil(nodes.length / perRow) * blockHeight;

  useLayoutEffect(() => {
    canvas.current!.width = width * devicePixelRatio;
    canvas.current!.height = width && height * devicePixelRatio;
    const pen = canvas.current!.getContext("2d")!;
    const colors = Object.fromEntries(Object.entries(gpuStates).map(([letter, state]) => [letter, color(state)]));
    const [muted, paper] = [color("muted"), color("card")];
    const side = cell - Math.ceil(cell / 8);
    pen.scale(devicePixelRatio, devicePixelRatio);
    pen.font = "12px system-ui, sans-serif";
    nodes.forEach((node, n) => {
      const left = (n % perRow) * blockWidth;
      const top = Math.floor(n / perRow) * blockHeight;
      pen.fillStyle = muted;
      if (named) pen.fillText(node.Name.length > 15 ? `…${node.Name.slice(-14)}` : node.Name, left, top + 12, 100);
      [...node.GPUs].forEach((letter, i) => {
        const x = left + (i % across) * cell;
        const y = top + label + Math.floor(i / across) * cell;
        pen.fillStyle = colors[letter];
        pen.fillRect(x, y, side, side);
        pen.fillStyle = paper;
        if (letter === "b") pen.fillRect(x + side * 0.2, y + side * 0.42, side * 0.6, side * 0.16); // not by color alone
      });
    });
  }, [nodes, width, theme]);

  function indexAt({ nativeEvent: { offsetX, offsetY } }: MouseEvent) {
    return Math.floor(offsetY / blockHeight) * perRow + Math.min(perRow - 1, Math.floor(offsetX / blockWidth));
  }
  const node = pointed === undefined ? undefined : nodes[pointed];
  return (
    <div ref={box} className={nodes.length > 200 ? "vast" : ""}>
      <ul className="row legend">
        {tally(letters).map(([state, n]) => (
          <li key={state}>
            <i className={`swatch ${state}`} /> {state} <b>{number(n)}</b>
          </li>
        ))}
      </ul>
      <canvas
        ref={canvas}
        role="img"
        aria-label={`${count(letters.length, "GPU")}: ${describe(letters)}`}
        style={{ width: "100%", height: width && height, cursor: node && "pointer" }}
        onMouseMove={(event) => setPointed(indexAt(event))}
        onMouseLeave={() => setPointed(undefined)}
        onClick={(event) => nodes[indexAt(event)] && navigate(nodePath(nodes[indexAt(event)].ID))}
      />
      {nodes.some((n) => n.Simulated) && <p className="notice warn">These GPUs are simulated, and compute nothing.</p>}
      <p className="muted">
        {node
          ? `${node.Name}: ${describe(node.GPUs)}`
          : `${count(letters.length, "GPU")} on ${count(nodes.length, "node")}. An idle GPU is allocated but not computing.`}
      </p>
      <GPUUsers nodes={node ? [node] : nodes} />
    </div>
  );
}

/** Lists the people who hold the most GPUs on some nodes. */
function GPUUsers({ nodes }: { nodes: Schema["console.NodeGPUs"][] }) {
  const held = new Map<string, number>();
  for (const user of nodes.flatMap((n) => n.Users ?? [])) {
    const name = `${user.Person} (${user.Namespace})`;
    held.set(name, (held.get(name) ?? 0) + user.Milli / 1000);
  }
  const most = [...held].sort((a, b) => b[1] - a[1] || a[0].localeCompare(b[0])).slice(0, 12);
  if (!most.length) return null;
  return (
    <ul className="row legend" aria-label="GPUs by person">
      {most.map(([name, gpus]) => (
        <li key={name}>
          {name} <b>{number(gpus, 2)}</b>
        </li>
      ))}
    </ul>
  );
}

/** The share of requests that the canaries get in each step of a rollout. */
export function CanarySteps({ analysis }: { analysis: Schema["cluster.CanaryAnalysisState"] }) {
  const steps = analysis.Policy?.Steps ?? [];
  const most = Math.max(1, ...steps.map((step) => step.Share));
  return (
    <ol className="steps" aria-label="Share of requests for the canaries in each step">
      {steps.map((step, i) => (
        <li key={i} className={i < analysis.Step ? "done" : ""} aria-current={i === analysis.Step ? "step" : undefined}>
          <b>{number(step.Share / 10, 1)}%</b>
          <span className="bar" style={{ height: 4 + (72 * step.Share) / most }} />
          <span className="muted">
            {step.For ? duration(step.For / 1e9) : "until promoted"}
            {i < analysis.Step ? ", done" : i === analysis.Step && ", now"}
          </span>
        </li>
      ))}
    </ol>
  );
}
