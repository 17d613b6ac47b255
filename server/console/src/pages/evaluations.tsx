// The quality of a model's versions, and a comparison of two of them on the same data.
import { useEffect, useState } from "react";
import { may, type Schema, url, useRead } from "../api";
import { ThresholdChart } from "../charts";
import { count, number, shell } from "../format";
import { Ago, Badge, Card, Empty, Load, Select, Table } from "../parts";
import { jobPath, Link } from "../router";

type Model = Schema["console.Model"];
type Evaluation = Schema["cluster.ModelEvaluation"] & { Version: number };
type Details = Schema["apitype.EvaluationDetails"];
type Mistake = Schema["apitype.Mistake"];

const perfectScore = 1e6;
const maxMatrixClasses = 12;
const pageSize = 24;

const fixed = (value?: number) => value?.toFixed(4) ?? "–";
const scoreOf = (e: Evaluation, metric: string) => {
  const score = e.Result?.Metrics?.[metric];
  return score === undefined ? undefined : score / perfectScore;
};
const dataOf = (digest = "") => digest.slice(7, 19);

/** Results can be compared only if they have the same key. */
const comparisonKey = (e: Evaluation) => e.Result?.DataDigest + JSON.stringify(e.Spec.Settings);

function Change({ from, to, isError }: { from?: number; to?: number; isError?: boolean }) {
  if (from === undefined || to === undefined) return fixed(to);
  const change = to - from;
  const isWorse = isError ? change > 0 : change < 0;
  return (
    <>
      {fixed(from)} → {fixed(to)}{" "}
      {Math.abs(change) >= 5e-5 && (
        <span className={isWorse ? "failure" : "muted"}>({(change > 0 ? "+" : "") + fixed(change)})</span>
      )}
    </>
  );
}

function Classes({ before, after }: { before?: Details; after: Details }) {
  const [all, setAll] = useState(false);
  const earlier = new Map(before?.Classes?.map((c) => [c.Name, c.Metrics]));
  const metrics = Object.keys(after.Classes?.[0]?.Metrics ?? {});
  const main = ["f1", "mask_map", "map"].find((name) => metrics.includes(name)) ?? "";
  const rank = (c: Schema["apitype.ClassMetrics"]) => (c.Metrics?.[main] ?? 0) - (earlier.get(c.Name)?.[main] ?? 0);
  const rows = (after.Classes ?? []).toSorted((a, b) => rank(a) - rank(b));
  return (
    <>
      <h3>Classes, {before ? "largest loss" : "worst"} first</h3>
      <Table
        rows={all ? rows : rows.slice(0, maxMatrixClasses)}
        columns={[
          ["Class", (c) => c.Name],
          ["Count", (c) => number(c.Count), "number wide"],
          ...metrics.map((name): [string, (c: (typeof rows)[0]) => React.ReactNode, string] => [
            name,
            (c) => <Change from={earlier.get(c.Name)?.[name]} to={c.Metrics?.[name]} />,
            name === main ? "" : "wide",
          ]),
        ]}
      />
      {!all && rows.length > maxMatrixClasses && (
        <button onClick={() => setAll(true)}>Show all {number(rows.length)} classes</button>
      )}
    </>
  );
}

/** Returns the classes with the most mistakes, in alphabetical order. */
function confusedClasses(all: Details[]) {
  const mistakes = new Map<string, number>();
  for (const { Truth, Answer, Count } of all.flatMap((d) => d.Confusion ?? [])) {
    for (const name of [Truth, Answer]) mistakes.set(name, (mistakes.get(name) ?? 0) + (Truth === Answer ? 0 : Count));
  }
  const worstFirst = [...mistakes].sort((a, b) => b[1] - a[1]).map(([name]) => name);
  return { shown: worstFirst.slice(0, maxMatrixClasses).sort(), total: mistakes.size };
}

function Matrix({ version, details, classes }: { version: number; details: Details; classes: string[] }) {
  const counts = new Map(details.Confusion?.map((c) => [JSON.stringify([c.Truth, c.Answer]), c.Count]));
  const title = (name: string) => name || "(none)";
  return (
    <div className="confusion" role="group" aria-label={`Confusion matrix of version ${version}`} tabIndex={0}>
      <table>
        <caption>Version {version}: true classes in rows, answers in columns</caption>
        <tbody>
          <tr>
            <td />
            {classes.map((name) => (
              <th key={name} scope="col" title={name}>
                <span>{title(name)}</span>
              </th>
            ))}
          </tr>
          {classes.map((truth) => (
            <tr key={truth}>
              <th scope="row" title={truth}>
                {title(truth)}
              </th>
              {classes.map((answer) => {
                const n = counts.get(JSON.stringify([truth, answer]));
                return (
                  <td key={answer} className={!n ? "" : truth === answer ? "right" : "wrong"}>
                    {n}
                  </td>
                );
              })}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function Thumbnail({ jpeg, name }: { jpeg: string; name: string }) {
  const [source, setSource] = useState<string>();
  useEffect(() => {
    const bytes = Uint8Array.from(atob(jpeg), (c) => c.charCodeAt(0));
    const address = URL.createObjectURL(new Blob([bytes], { type: "image/jpeg" }));
    setSource(address);
    return () => URL.revokeObjectURL(address);
  }, [jpeg]);
  return <img src={source} alt={name} />;
}

/** Returns the inputs whose answers differ. An input that a version does not list has the right answer. */
function differences(before: Details | undefined, after: Details) {
  const byKey = (d?: Details) => new Map(d?.Mistakes?.map((m) => [m.Key, m]));
  const [old, now] = [byKey(before), byKey(after)];
  const isListed = (key: string, d?: Details) => !d || d.Complete || key <= (d.Mistakes?.at(-1)?.Key ?? "");
  return [...new Set([...now.keys(), ...old.keys()])]
    .filter((key) => isListed(key, before) && isListed(key, after) && old.get(key)?.Answer !== now.get(key)?.Answer)
    .map((key) => ({ ...old.get(key), ...now.get(key), old: old.get(key), now: now.get(key) }));
}

function Inputs(props: { versions: [number | undefined, number]; before?: Details; after: Details }) {
  const [shown, setShown] = useState(pageSize);
  const all = differences(props.before, props.after);
  const isComplete = props.after.Complete && (props.before?.Complete ?? true);
  const answer = (version?: number, mistake?: Mistake) =>
    version && (
      <span className={mistake ? "line failure" : "line"}>
        Version {version}: {mistake?.Answer ?? "right"}
      </span>
    );
  return (
    <>
      <h3>
        {!isComplete && "At least "}
        {count(all.length, "input")} {props.before ? "on which they differ" : "with a wrong answer"}
      </h3>
      <div className="mistakes">
        {all.slice(0, shown).map((input) => (
          <figure key={input.Key}>
            {input.Photo && <Thumbnail jpeg={input.Photo} name={input.Key ?? ""} />}
            <figcaption>
              <span className="line muted">{input.Key}</span>
              {input.Text && <q className="line">{input.Text}</q>}
              <b className="line">{input.Truth}</b>
              {answer(props.versions[0], input.old)}
              {answer(props.versions[1], input.now)}
            </figcaption>
          </figure>
        ))}
      </div>
      {all.length > shown && <button onClick={() => setShown(shown + 4 * pageSize)}>Show more</button>}
    </>
  );
}

function Detailed({ model, before, after }: { model: string; before?: Evaluation; after: Evaluation }) {
  const path = (e: Evaluation) => url`/v1/models/${model}/versions/${e.Version}/evaluations/${e.JobID}`;
  const earlier = useRead<Details>(path(before ?? after));
  const later = useRead<Details>(path(after));
  function show(old: Details | undefined, now: Details) {
    const { shown, total } = confusedClasses(old ? [old, now] : [now]);
    return (
      <>
        {now.Curve && (
          <>
            <h3>Precision and recall by threshold</h3>
            <div className="columns">
              {before && old?.Curve && <ThresholdChart version={before.Version} curve={old.Curve} />}
              <ThresholdChart version={after.Version} curve={now.Curve} />
            </div>
          </>
        )}
        <Classes before={old} after={now} />
        <h3>Confusion{total > shown.length && `, of the ${shown.length} classes with the most mistakes`}</h3>
        <div className="columns">
          {before && old && <Matrix version={before.Version} details={old} classes={shown} />}
          <Matrix version={after.Version} details={now} classes={shown} />
        </div>
        <Inputs versions={[before?.Version, after.Version]} before={old} after={now} />
      </>
    );
  }
  return <Load from={earlier}>{(old) => <Load from={later}>{(now) => show(before && old, now)}</Load>}</Load>;
}

function Comparison({ model, results }: { model: Model; results: Evaluation[] }) {
  const [chosen, setChosen] = useState("");
  const [chosenBase, setChosenBase] = useState<string>();
  const after = results.find((e) => e.JobID === chosen) ?? results[0]!;
  const others = results.filter((e) => e !== after && comparisonKey(e) === comparisonKey(after));
  const before = chosenBase === "" ? undefined : (others.find((e) => e.JobID === chosenBase) ?? others[0]);
  const option = (e: Evaluation): [string, string] => [e.JobID, `${e.Version}, on ${dataOf(e.Result?.DataDigest)}`];
  const value = (name: string) => (
    <Change from={before && scoreOf(before, name)} to={scoreOf(after, name)} isError={name === "count_error"} />
  );
  const choices = (
    <span className="row">
      <Select label="Version" value={after.JobID} set={setChosen} options={results.map(option)} />
      <Select
        label="Against"
        value={before?.JobID ?? ""}
        set={setChosenBase}
        options={[["", "none"], ...others.map(option)]}
      />
    </span>
  );
  return (
    <Card title="Comparison" aside={choices}>
      <Table
        rows={Object.keys(after.Result?.Metrics ?? {})}
        columns={[
          ["Metric", (name) => name],
          ["Value", value],
        ]}
      />
      {after.Spec.Settings.Threshold && (
        <p>Scored at the threshold {after.Spec.Settings.Threshold}, so this result opens no alias.</p>
      )}
      {after.Result?.Ignored && <p>The scores ignore {after.Result.Ignored}.</p>}
      {may(model, "read-fs") ? (
        <Detailed key={after.JobID + before?.JobID} model={model.Name} before={before} after={after} />
      ) : (
        <Empty>Classes and inputs are shown to those who have read-fs in the model's namespace.</Empty>
      )}
    </Card>
  );
}

export function Evaluations({ model }: { model: Model }) {
  const all = (model.Versions ?? []).flatMap((v) =>
    (v.Evaluations ?? []).map((e) => ({ ...e, Version: v.Version })).reverse(),
  );
  const results = all.filter((e) => e.Result);
  const outcome = (e: Evaluation) =>
    e.Result ? (
      `${e.Result.Main} ${fixed(scoreOf(e, e.Result.Main))}; ${count(e.Result.Inputs, "input")}, ${e.Result.Failed} failed`
    ) : (
      <>
        <Badge state={e.Status} /> {e.Problem}
      </>
    );
  return (
    <>
      <Card title="Evaluations">
        {Object.entries(model.Requirements ?? {}).map(([alias, text]) => (
          <p key={alias}>
            The alias <b>{alias}</b> requires {text}.
          </p>
        ))}
        <Table
          rows={all}
          empty={
            <Empty command={shell`rxvision model evaluate ${model.Name} DATA`}>
              No version has been scored on labeled data:
            </Empty>
          }
          columns={[
            ["Version", (e) => <b>{e.Version}</b>],
            ["Result", outcome],
            ["Data", (e) => <code>{dataOf(e.Result?.DataDigest)}</code>, "wide"],
            ["Started", (e) => <Ago time={e.CreateTime / 1e6} />, "wide"],
            ["Job", (e) => <Link to={jobPath(e.Namespace, e.JobID)}>{e.JobID}</Link>, "wide"],
          ]}
        />
      </Card>
      {results.length > 0 && <Comparison model={model} results={results} />}
    </>
  );
}
