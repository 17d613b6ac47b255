import { useEffect, useRef, useState } from "react";

type Size = [width: number, height: number];
type Mask = { size: [height: number, width: number]; counts: string };
type Depth = { width: number; height: number; min: number; max: number; values: string };
type Class = {
  label: string;
  probability: number;
  index: number;
  box?: [left: number, top: number, right: number, bottom: number];
  corners?: number[][];
  keypoints?: number[][];
  mask?: Mask;
  polygons?: number[][];
};

/** The answer for a photo; see Result in internal/inference/task. */
export type Answer = {
  version: number;
  classes?: Class[];
  segments?: { label: string; index: number; area: number; mask: Mask }[];
  depth?: Depth;
  embedding?: number[];
  warnings?: string[];
};

const maxSide = 720; // pixels of the drawing
const maxObjects = 300;
const colors = ["#0072b2", "#d55e00", "#008a64", "#aa4499", "#997700", "#cc2233"];

export const colorOf = (index: number) => colors[Math.abs(index) % colors.length];

/** Yields the ranges of pixels in COCO's run-length encoding. Pixels are numbered down the columns. */
function* runs({ counts, size: [height, width] }: Mask) {
  const lengths: number[] = [];
  let at = 0;
  let value = 0;
  let unit = 1;
  for (const character of counts) {
    const digit = character.charCodeAt(0) - 48;
    value += (digit & 31) * unit;
    unit *= 32;
    if (digit & 32) continue;
    if (digit & 16) value -= unit;
    if (lengths.length > 2) value += lengths[lengths.length - 2];
    if (!(value >= 0 && at + value <= width * height)) return;
    if (lengths.length % 2) yield [at, at + value];
    lengths.push(value);
    at += value;
    value = 0;
    unit = 1;
  }
}

/** Colors a mask, with one column of it for each column of the canvas. */
function tint(context: CanvasRenderingContext2D, mask: Mask, color: string) {
  const [height, width] = mask.size;
  const { canvas } = context;
  const scale = canvas.height / height;
  context.fillStyle = color + "80";
  for (const [from, to] of runs(mask)) {
    for (let x = Math.ceil((Math.floor(from / height) * canvas.width) / width); x < canvas.width; x++) {
      const start = Math.floor((x * width) / canvas.width) * height;
      if (start >= to) break;
      const top = Math.round(Math.max(0, from - start) * scale);
      context.fillRect(x, top, 1, Math.round(Math.min(height, to - start) * scale) - top);
    }
  }
}

function shade(context: CanvasRenderingContext2D, depth: Depth) {
  const { width, height } = context.canvas;
  const bytes = Uint8Array.from(atob(depth.values), (character) => character.charCodeAt(0));
  const values = new Float32Array(bytes.buffer);
  const image = context.createImageData(width, height);
  for (let i = 0; i < width * height; i++) {
    const x = Math.floor(((i % width) * depth.width) / width);
    const y = Math.floor((Math.floor(i / width) * depth.height) / height);
    const gray = (255 * (values[y * depth.width + x] - depth.min)) / (depth.max - depth.min);
    image.data.set([gray, gray, gray, 255], 4 * i);
  }
  context.putImageData(image, 0, 0);
}

/** Draws the outlines and the keypoints of an object. scale is the pixels of the canvas per pixel of the photo. */
function outline(context: CanvasRenderingContext2D, object: Class, scale: number) {
  context.strokeStyle = "#ffd21f";
  context.fillStyle = colorOf(object.index);
  context.lineWidth = 3;
  for (const points of [object.corners?.flat() ?? [], ...(object.polygons ?? [])]) {
    context.beginPath();
    for (let i = 0; i < points.length; i += 2) context.lineTo(points[i] * scale, points[i + 1] * scale);
    context.closePath();
    context.stroke();
  }
  for (const [x, y, probability = 1] of object.keypoints ?? []) {
    if (probability < 0.5) continue;
    context.beginPath();
    context.arc(x * scale, y * scale, 7, 0, 2 * Math.PI);
    context.fill();
    context.stroke();
  }
}

function draw(canvas: HTMLCanvasElement, [width, height]: Size, answer?: Answer) {
  const scale = maxSide / Math.max(width, height);
  canvas.width = Math.ceil(width * scale); // this also clears it
  canvas.height = Math.ceil(height * scale);
  const context = canvas.getContext("2d")!;
  const objects = answer?.classes?.slice(0, maxObjects) ?? [];
  if (answer?.depth) shade(context, answer.depth);
  for (const { mask, index } of [...(answer?.segments ?? []), ...objects]) {
    if (mask) tint(context, mask, colorOf(index));
  }
  for (const object of objects) outline(context, object, scale);
}

/** Shows a photo with what a model has found in it. It is hidden if the browser cannot read the file. */
export function Picture({ file, answer }: { file: File; answer?: Answer }) {
  const [source, setSource] = useState<string>();
  const [size, setSize] = useState<Size>();
  const canvas = useRef<HTMLCanvasElement>(null);
  useEffect(() => {
    const address = URL.createObjectURL(file);
    setSource(address);
    setSize(undefined);
    return () => URL.revokeObjectURL(address);
  }, [file]);
  useEffect(() => {
    if (size) draw(canvas.current!, size, answer);
  }, [size, answer]);

  const percent = (pixels: number, axis: number) => `${(100 * pixels) / size![axis]}%`;
  return (
    <div className="picture" hidden={!size}>
      <img
        src={source}
        alt={file.name}
        className={size && size[0] < 100 ? "tiny" : ""}
        onLoad={({ currentTarget: image }) => setSize([image.naturalWidth, image.naturalHeight])}
      />
      <canvas ref={canvas} aria-hidden />
      {size &&
        answer?.classes?.slice(0, maxObjects).map(
          ({ label, box, corners }, i) =>
            box && (
              <div
                key={i}
                className={corners ? "box turned" : "box"}
                style={{
                  left: percent(box[0], 0),
                  top: percent(box[1], 1),
                  width: percent(box[2] - box[0], 0),
                  height: percent(box[3] - box[1], 1),
                }}
              >
                <span>{label}</span>
              </div>
            ),
        )}
    </div>
  );
}
