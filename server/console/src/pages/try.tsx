import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useEffect, useMemo, useState } from "react";
import boot from "../../../../examples/fashion/images/0000-9.png";
import pullover from "../../../../examples/fashion/images/0001-2.png";
import trousers from "../../../../examples/fashion/images/0002-1.png";
import cat from "../../../../examples/imagenet/photos/cat.jpg";
import coffee from "../../../../examples/imagenet/photos/coffee.jpg";
import tripod from "../../../../examples/imagenet/photos/tripod.jpg";
import { readStream, request, type Schema, url } from "../api";
import { count, number, operands, shell } from "../format";
import { Card, Command, Meter, Problem, Select } from "../parts";
import { type Answer, colorOf, Picture } from "../picture";
import { Link, modelPath } from "../router";

type Version = Schema["console.Version"];
type Target = { model: string; version: number };
type Tensor = { name: string; datatype: string; shape: number[] | null };

const maxShown = 20_000; // characters of a response
const maxExample = 4096; // values in an example request
const maxClasses = 100;

/** Returns the text in a stream of chat events, and calls back whenever it has grown. */
async function readChat(response: Response, show: (text: string) => void): Promise<string> {
  let text = "";
  let rest = "";
  let done = false;
  await readStream(response, (piece) => {
    const lines = (rest + piece).split("\n");
    rest = lines.pop()!;
    for (const line of lines) {
      done ||= line === "data: [DONE]";
      if (done || !line.startsWith("data: ")) continue;
      const { error, choices } = JSON.parse(line.slice("data: ".length));
      if (error) throw new Error(error.message);
      text = (text + (choices?.[0]?.delta?.content ?? "")).trimStart();
      if (choices?.[0]?.finish_reason === "length") text = text.trimEnd() + "… (cut off at the token limit)";
      show(text);
    }
  });
  if (!done) throw new Error("The answer broke off.");
  return text;
}

/** Sends a body to a version of a model. Version 0 is the one that a client gets by default. */
function useTry(model: string, version: number, task: string, labels = "") {
  const [partial, setPartial] = useState(""); // of a chat answer
  const attempt = useMutation({
    async mutationFn(body: BodyInit) {
      setPartial("");
      const start = performance.now();
      const path = url`/v1/console/model/${model}/try?task=${task}&version=${version}&labels=${labels}`;
      const response = await request(path, { method: "POST", body });
      const text = await (task === "chat" ? readChat(response, setPartial) : response.text());
      return { text, ms: performance.now() - start };
    },
  });
  return { ...attempt, partial };
}

export function Drop({ take: setFile, small }: { take: (file: File) => void; small?: boolean }) {
  const [dragging, setDragging] = useState(false);
  // The whole page accepts a photo, because a browser would otherwise leave the page to show it.
  useEffect(() => {
    const listeners = new AbortController();
    const take = (data: DataTransfer | null) => data?.files[0] && setFile(data.files[0]);
    const hasFile = (event: DragEvent) => event.dataTransfer?.types.includes("Files");
    addEventListener("dragover", (event) => hasFile(event) && (event.preventDefault(), setDragging(true)), listeners);
    addEventListener("dragleave", () => setDragging(false), listeners);
    addEventListener(
      "drop",
      (event) => hasFile(event) && (event.preventDefault(), setDragging(false), take(event.dataTransfer)),
      listeners,
    );
    addEventListener("paste", (event) => take(event.clipboardData), listeners);
    return () => listeners.abort();
  }, []);

  return (
    <label className={`drop ${dragging ? "over" : ""} ${small ? "small" : ""}`}>
      <input
        type="file"
        accept="image/*,.heic"
        onChange={({ target }) => target.files?.[0] && setFile(target.files[0])}
      />
      <b>Drop a photo here</b>
      <span className="muted">or paste one, or click to choose a file</span>
    </label>
  );
}

const describeVector = (values: number[]) =>
  `An embedding of ${count(values.length, "value")}: ` +
  values
    .slice(0, 9)
    .map((v, i) => (i < 8 ? number(v, 3) : "…"))
    .join(", ");

/** Says what a model was made for, and offers a few pictures of that kind. */
function Samples({ photos, take }: { photos: Schema["console.Photos"]; take: (file: File) => void }) {
  const tiny = photos.Gray && photos.Width > 0 && photos.Width <= 32;
  const samples = tiny ? { boot, pullover, trousers } : { cat, coffee, tripod };
  const some = photos.TotalLabels > (photos.Labels?.length ?? 0);
  async function choose(name: string, address: string) {
    const picture = await (await fetch(address)).blob();
    take(new File([picture], name + address.slice(-4), { type: picture.type }));
  }
  return (
    <>
      <p className="muted">
        Made for {photos.Gray ? "gray" : "color"} pictures
        {photos.Width > 0 && `, which it sees at ${photos.Width} × ${photos.Height} pixels`}.{" "}
        {photos.Labels &&
          `It knows only ${number(photos.TotalLabels)} classes${some ? ", such as" : ":"} ${photos.Labels.join(", ")}.`}
      </p>
      <div className="row samples">
        {Object.entries(samples).map(([name, address]) => (
          <button key={name} onClick={() => choose(name, address)}>
            <img src={address} alt={`Try the sample: ${name}`} />
          </button>
        ))}
      </div>
    </>
  );
}

/** Lists what a model has found. */
function Findings({ answer }: { answer: Answer }) {
  const { classes = [], segments = [], depth, embedding, warnings = [] } = answer;
  const pixels = segments.reduce((sum, segment) => sum + segment.area, 0);
  const rows = [
    ...classes.map(({ label, probability }) => ({ label, share: probability, color: undefined })),
    ...segments.map(({ label, area, index }) => ({ label, share: area / pixels, color: colorOf(index) })),
  ];
  return (
    <>
      <ol className="classes">
        {rows.slice(0, maxClasses).map(({ label, share, color }, i) => (
          <li key={i}>
            <span>
              {color && <span style={{ color }}>■ </span>}
              {label}
            </span>
            <span>{number(100 * share, 1)}%</span>
            <Meter parts={[["used", share]]} of={1} />
          </li>
        ))}
      </ol>
      {rows.length > maxClasses && <p className="muted">And {number(rows.length - maxClasses)} more.</p>}
      {depth && <p>{`Depths from ${number(depth.min, 2)} (dark) to ${number(depth.max, 2)} (bright).`}</p>}
      {embedding && <p>{describeVector(embedding)}</p>}
      {!embedding && !depth && !rows.length && <p>The model found nothing.</p>}
      {warnings.map((warning) => (
        <p key={warning}>Warning: {warning}.</p>
      ))}
    </>
  );
}

function Photo({ model, version, described, photo }: Target & { described: Version; photo?: File }) {
  const [file, setFile] = useState(photo);
  const needsLabels = described.Task === "zero-shot" && !described.Photos?.TotalLabels;
  const [labels, setLabels] = useState(needsLabels ? "a cat, a cup of coffee, a camera" : "");
  const attempt = useTry(model, version, described.Task, labels);
  useEffect(() => {
    if (file) attempt.mutate(file);
  }, [file, version, labels]);
  const answer: Answer | undefined = useMemo(() => attempt.data && JSON.parse(attempt.data.text), [attempt.data]);
  const target = operands(version ? `${model}:${version}` : model, file?.name ?? "PHOTO");
  return (
    <>
      <Drop take={setFile} small={!!file} />
      {described.Photos && <Samples photos={described.Photos} take={setFile} />}
      {described.Task === "zero-shot" && (
        <label>
          Labels, separated by commas
          <input
            defaultValue={labels}
            onBlur={({ currentTarget }) => setLabels(currentTarget.value)}
            onKeyDown={({ key, currentTarget }) => key === "Enter" && setLabels(currentTarget.value)}
          />
        </label>
      )}
      {file && (
        <div className="answer">
          <Picture file={file} answer={answer} />
          <div aria-live="polite">
            {attempt.isPending && <p className="muted">Waiting for the model…</p>}
            <Problem error={attempt.error} />
            {answer && <Findings answer={answer} />}
            {answer && (
              <p className="muted">
                Version {answer.version}, {number(attempt.data!.ms)} ms
              </p>
            )}
          </div>
        </div>
      )}
      <Command>{"rxvision infer " + (labels && shell`--labels ${labels} `) + target}</Command>
    </>
  );
}

/** Returns a request with zeros for each input. It leaves the values of a large input to the user. */
function example(tensors: Tensor[]): string {
  const inputs = tensors.map(({ name, datatype, shape: sizes }) => {
    const shape = sizes?.length ? sizes.map((n) => (n < 0 ? 1 : n)) : [1];
    const size = shape.reduce((a, b) => a * b, 1);
    const data = Array(size <= maxExample ? size : 0).fill({ BYTES: "", BOOL: false }[datatype] ?? 0);
    return "  " + JSON.stringify({ name, datatype, shape, data });
  });
  return `{"inputs": [\n${inputs.join(",\n")}\n]}`;
}

/** Reads a server's JSON. It returns the text itself if that does not have the expected form. */
function interpret(text: string, read: (json: any) => string): string {
  try {
    return read(JSON.parse(text));
  } catch {
    return text;
  }
}

/** A form that sends a text, and shows the response. */
function Ask(
  props: Target & {
    task: string;
    label: string;
    example: string;
    show?: (json: any) => string;
    command: (body: string) => string;
  },
) {
  const [body = props.example, setBody] = useState<string>();
  const attempt = useTry(props.model, props.version, props.task);
  const received = attempt.data?.text ?? attempt.partial;
  const text = props.show ? interpret(received, props.show) : received;
  return (
    <form
      onSubmit={(event) => {
        event.preventDefault();
        attempt.mutate(body);
      }}
    >
      <label>
        {props.label}
        <textarea
          required
          rows={props.task === "infer" ? 6 : 3}
          spellCheck={false}
          value={body}
          onChange={(event) => setBody(event.target.value)}
        />
      </label>
      <div className="row">
        <button className="primary" disabled={attempt.isPending}>
          Send
        </button>
        {attempt.isPending && !text && <span className="muted">Waiting for the model…</span>}
        {attempt.data && <span className="muted">{number(attempt.data.ms)} ms</span>}
      </div>
      <Problem error={attempt.error} />
      {text && (
        <pre className="output" tabIndex={0} role="log" aria-label="Response">
          {text.slice(0, maxShown)}
          {text.length > maxShown && `… and ${number(text.length - maxShown)} more characters`}
        </pre>
      )}
      <Command>{props.command(body)}</Command>
    </form>
  );
}

function Tensors({ model, version, described }: Target & { described: Version }) {
  // Only another server knows its inputs. Asking would start one that is scaled to zero.
  const metadata = useTry(model, version, "metadata");
  const ask = !!described.Protocol && described.Ready > 0;
  useEffect(() => {
    if (ask) metadata.mutate("");
  }, [ask]);
  const known = (described.Request ?? described.Inputs ?? []).map((t) => ({
    name: t.Name,
    datatype: t.Datatype,
    shape: t.Shape,
  }));
  const path = `/v2/models/${model}${version ? `/versions/${version}` : ""}/infer`;
  return (
    <>
      <Problem error={metadata.error} />
      <Ask
        {...{ model, version }}
        task="infer"
        label="Request, in the Open Inference Protocol"
        example={metadata.data ? interpret(metadata.data.text, (json) => example(json.inputs)) : example(known)}
        command={() => shell`curl --json @request.json "$GATEWAY"${path}`}
      />
    </>
  );
}

const callOpenAI = ({ model, version }: Target, route: string, fields: object) =>
  shell`curl --json ${JSON.stringify({ model: version ? `${model}:${version}` : model, ...fields })} "$GATEWAY"/v1/${route}`;

const Chat = (target: Target) => (
  <Ask
    {...target}
    task="chat"
    label="Message"
    example="What is the capital of France?"
    command={(content) => callOpenAI(target, "chat/completions", { messages: [{ role: "user", content }] })}
  />
);

const Embed = (target: Target) => (
  <Ask
    {...target}
    task="embeddings"
    label="Text to embed"
    example="A cat sleeps."
    show={({ data }) => describeVector(data[0].embedding)}
    command={(input) => callOpenAI(target, "embeddings", { input })}
  />
);

function Rerank(target: Target) {
  function command(text: string) {
    const [query, ...documents] = text.split("\n");
    return callOpenAI(target, "rerank", { query, documents: documents.filter(Boolean) });
  }
  const line = (result: { index: number; relevance_score: number }) =>
    `Document ${result.index + 1}: ${number(result.relevance_score, 3)}`;
  return (
    <Ask
      {...target}
      task="rerank"
      label="A query, and then one document per line"
      example={"Where do cats sleep?\nPrices rose in May.\nCats sleep in warm places."}
      show={({ results }) => results.map(line).join("\n")}
      command={command}
    />
  );
}

function Classify(target: Target) {
  function show({ data: [first], labels }: { data: { label: string; probs: number[] }[]; labels?: string[] }) {
    const best = first.probs.map((p, i) => ({ p, label: labels?.[i] ?? `Class ${i}` })).sort((a, b) => b.p - a.p);
    const lines = best.slice(0, maxClasses).map(({ p, label }) => `${label}: ${number(100 * p, 1)}%`);
    return lines.join("\n");
  }
  return (
    <Ask
      {...target}
      task="classify_text"
      label="Text to classify"
      example="I loved this film."
      show={show}
      command={(input) => callOpenAI(target, "classify", { input })}
    />
  );
}

/** The kind of input for each text task. */
const textInputs: Record<string, string> = {
  embeddings: "Text",
  rerank: "Documents",
  classify_text: "Text to classify",
};

/** Returns the kinds of input that a version takes, the most likely one first. */
function inputsOf(v: Version): string[] {
  if (v.Protocol === "openai") return ["Chat", "Text", "Documents"];
  if (v.Protocol || v.Request) return ["Tensors"];
  return [v.Task && "Photo", ...(v.Texts ?? []).map((task) => textInputs[task.Name]), "Tensors"].filter(Boolean);
}

export function TryIt({ model, photo, choice }: { model: Schema["console.Model"]; photo?: File; choice?: ReactNode }) {
  const [version, setVersion] = useState("0");
  const [chosen, setInput] = useState("");
  const versions = model.Versions ?? [];
  const served = versions.filter((v) => v.Ready || v.Wanted);
  const described =
    versions.find((v) => v.Version === +version) ?? served.find((v) => v.Ready) ?? served[0] ?? versions[0];
  if (!described) return null;
  const options = served.map((v): [string, string] => [String(v.Version), String(v.Version)]);
  const inputs = inputsOf(described);
  const input = inputs.includes(chosen) ? chosen : inputs[0];
  const target = { model: model.Name, version: +version };
  return (
    <Card
      title="Try it"
      aside={
        <>
          {(served.length > 1 || version !== "0") && (
            <Select label="Version" value={version} set={setVersion} options={[["0", "default"], ...options]} />
          )}
          {inputs.length > 1 && <Select label="Input" value={input} set={setInput} options={inputs} />}
          {choice}
        </>
      }
    >
      {choice !== undefined && (
        <p className="muted">
          Goes to <Link to={modelPath(model.Name)}>{model.Title}</Link>
          {model.Namespace && `, of the tenant ${model.Namespace}`}.
          {photo && !inputs.includes("Photo") && " It takes no photos."}
        </p>
      )}
      {input === "Photo" && <Photo {...target} described={described} photo={photo} />}
      {input === "Chat" && <Chat {...target} />}
      {input === "Text" && <Embed {...target} />}
      {input === "Documents" && <Rerank {...target} />}
      {input === "Text to classify" && <Classify {...target} />}
      {input === "Tensors" && <Tensors key={version} {...target} described={described} />}
    </Card>
  );
}
