// A chart with a line for each of several runs.
import { useEffect, useLayoutEffect, useRef, useState } from "react";
import uPlot from "uplot";
import { color, plainAxis, useSurface } from "./charts";
import { count } from "./format";

export type Trace = {
  label: string;
  stroke: string;
  x: number[]; // ascending
  y: (number | null)[];
  restarts: number[]; // values of x
};

const palette = ["#3b6fe0", "#e07b1a", "#14a394", "#d9362f", "#9a63d6", "#6f9c1f", "#d6519f", "#8a7560"];
export const strokeOf = (i: number) => palette[i] ?? `hsl(${(i * 137.5) % 360} 60% ${42 + (i % 3) * 8}%)`;

function figure(v: number | null): string {
  if (v === null) return "not finite";
  const rounded = +v.toPrecision(5);
  return v && (Math.abs(v) < 1e-3 || Math.abs(v) >= 1e6) ? rounded.toExponential() : String(rounded);
}

/** Pads a range. A task chooses the values, and uPlot cannot divide a range that is tiny beside them. */
function padded(min: number | null, max: number | null, share: number): [number, number] {
  if (min === null || max === null) return [0, 1];
  const pad = Math.max((max - min) * share, Math.abs(max) * (min === max ? 0.1 : 1e-6)) || 1;
  return [min >= 0 ? Math.max(0, min - pad) : min - pad, max + pad];
}

function drawRestarts(plot: uPlot, traces: Trace[]) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  ctx.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
  for (const { restarts, stroke } of traces) {
    ctx.strokeStyle = traces.length > 1 ? stroke : color("muted");
    ctx.beginPath();
    for (const x of restarts.map((at) => plot.valToPos(at, "x", true))) {
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
    }
    ctx.stroke();
  }
  ctx.restore();
}

// The chart is always linear, so that padded covers both scales.
const logarithm = (y: number | null) => (y !== null && y > 0 ? Math.log10(y) : null);

type Point = [trace: Trace, index: number];

function nearCursor(plot: uPlot, traces: Trace[], scale: typeof logarithm): Point | undefined {
  const { left = -1, top = -1 } = plot.cursor;
  if (left < 0) return undefined;
  let nearest: Point | undefined;
  let least = Infinity;
  for (const trace of traces) {
    trace.y.forEach((y, i) => {
      const distance = Math.hypot(plot.valToPos(trace.x[i], "x") - left, plot.valToPos(scale(y) ?? NaN, "y") - top);
      if (distance < least) [nearest, least] = [[trace, i], distance];
    });
  }
  return nearest;
}

type Props = { title: string; traces: Trace[]; unit: "step" | "minute"; log?: boolean };

export function Overlay({ title, traces, unit, log }: Props) {
  const box = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const shown = useRef(traces);
  const { width, theme } = useSurface(box);
  const [pointed, setPointed] = useState<Point>();
  const scale = log ? logarithm : (y: number | null) => y;
  const data = () => uPlot.join(traces.map((t): uPlot.AlignedData => [t.x, t.y.map(scale)]));

  useEffect(() => {
    if (shown.current === traces) return;
    shown.current = traces;
    plot.current?.setData(data());
  }, [traces]);
  useLayoutEffect(() => {
    if (!width) return;
    const axis = plainAxis();
    const fromZero = unit === "minute";
    const options: uPlot.Options = {
      width,
      height: 170,
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: {
        x: { time: false, range: (_, min, max) => padded(min, max, 0.01) },
        y: { range: (_, min, max) => padded(fromZero ? 0 : min, max, 0.06) },
      },
      axes: [
        { ...axis, size: 28, space: 70, grid: { show: false } },
        {
          ...axis,
          size: 56,
          space: 22,
          values: (_, ticks) => ticks.map((v) => figure(log ? +(10 ** v).toPrecision(3) : v)),
        },
      ],
      series: [
        {},
        ...traces.map(({ stroke }): uPlot.Series => ({
          stroke,
          width: traces.length > 4 ? 1 : 1.5,
          points: { show: (_, i) => shown.current[i - 1].x.length < 20, size: 4, fill: stroke },
        })),
      ],
      hooks: {
        draw: [(u) => drawRestarts(u, shown.current)],
        setCursor: [(u) => setPointed(nearCursor(u, shown.current, scale))],
      },
    };
    shown.current = traces;
    plot.current = new uPlot(options, data(), box.current!);
    return () => plot.current!.destroy();
  }, [width, theme, log, traces.map((t) => t.stroke).join()]);

  const describe = ([t, i]: Point) => `${figure(t.y[i])} at ${unit} ${+t.x[i].toFixed(1)}`;
  const summary = traces.length > 1 ? count(traces.length, "line") : describe([traces[0], traces[0].x.length - 1]);
  const restarts = traces.flatMap((t) => t.restarts.map((x) => `, restart at ${unit} ${+x.toFixed(1)}`)).slice(0, 10);
  return (
    <figure className="chart overlay">
      <figcaption>
        <b title={title}>{title}</b>
        <span>{pointed ? [describe(pointed), pointed[0].label].filter(Boolean).join(", ") : summary}</span>
      </figcaption>
      <div ref={box} role="img" aria-label={`${title}: ${summary}${restarts.join("")}`} />
    </figure>
  );
}
