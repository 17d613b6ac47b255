// schema.mjs BINDINGS MODULES OUT writes the AWS provider's schema to the file OUT, in the format of ./stub, and prints
// the provider's version. It reads the generated source text of the npm package in BINDINGS, and covers only the
// resources and data sources that the files below MODULES declare.
import fs from 'node:fs';
import path from 'node:path';

const [bindings, modules, out] = process.argv.slice(2);
const root = path.join(bindings, 'node_modules/@cdktn/provider-aws');
const primitives = { string: 'string', number: 'number', boolean: 'bool', any: 'dynamic' };

// definition returns the top-level class or function that starts with head.
function definition(source, head) {
  const start = source.indexOf(`\n${head}`);
  return start < 0 ? '' : source.slice(start, source.indexOf('\n}', start));
}

// members returns the attributes that a class exposes, with their flags and the text of their accessors.
function members(classText) {
  const pattern = /\/\/ (\w+) - computed: (\w+), optional: (\w+), required: (\w+)\n([^]*?return .*)/g;
  return Object.fromEntries([...classText.matchAll(pattern)].map(([, name, computed, optional, required, text]) =>
    [name, { computed: computed === 'true', optional: optional === 'true', required: required === 'true', text }]));
}

// settings returns the arguments that a function renders as HCL.
function settings(text) {
  const pattern = /(\w+): \{\n +value: (.*),\n +isBlock: (\w+),\n +type: "(\w+)",\n +storageClassType: "(\w+)"/g;
  return Object.fromEntries([...text.matchAll(pattern)].map(([, name, value, nested, kind, storage]) =>
    [name, { value, nested: nested === 'true', kind, storage }]));
}

// struct returns the schema of a nested block or object.
function struct(source, name) {
  const classText = definition(source, `class ${name}OutputReference `);
  const renderer = definition(source, `function ${name[0].toLowerCase()}${name.slice(1)}ToHclTerraform(`);
  if (!classText && !renderer) throw new Error(`the bindings do not define ${name}`);
  return block(source, classText, renderer);
}

function objectType(schema) {
  return ['object', Object.fromEntries(Object.entries(schema.attributes).map(([name, a]) => [name, a.type]))];
}

// computedType returns the type of an attribute that cannot be set, given the text of its accessor.
function computedType(source, text) {
  const list = /new (\w+)List\(this, "\w+", (\w+)\)/.exec(text);
  if (list) return [list[2] === 'true' ? 'set' : 'list', objectType(struct(source, list[1]))];
  const map = /new cdktn\.(String|Number|Boolean)Map\(/.exec(text);
  if (map) return ['map', primitives[map[1].toLowerCase()]];
  const getter = /get(String|Number|Boolean)?(List|Map)?Attribute/.exec(text);
  if (!getter) return 'dynamic';
  const element = primitives[(getter[1] ?? 'string').toLowerCase()];
  if (!getter[2]) return element;
  return [text.includes('Fn.tolist') ? 'set' : getter[2].toLowerCase(), element];
}

function settingType({ kind, storage }) {
  const element = primitives[storage.replace(/(List|Map)$/, '')];
  if (!element) return 'dynamic';
  return kind === 'simple' ? element : [kind, element];
}

function block(source, classText, renderer) {
  const schema = { attributes: {}, blocks: {} };
  const exposed = members(classText);
  const settable = settings(renderer);
  for (const name of Object.keys({ ...exposed, ...settable })) {
    const { text, ...flags } = exposed[name] ?? { optional: true }; // the provider's own blocks have no classes
    const setting = settable[name];
    if (!setting) {
      schema.attributes[name] = { type: computedType(source, text), computed: true };
      continue;
    }
    if (!setting.nested) {
      schema.attributes[name] = { type: settingType(setting), ...flags, writeOnly: name.endsWith('_wo') };
      continue;
    }
    const [, renderName, isBlock] = /(\w+)ToHclTerraform(?:, (\w+)\))?/.exec(setting.value);
    const nested = struct(source, renderName[0].toUpperCase() + renderName.slice(1));
    if (isBlock === 'false') {
      schema.attributes[name] = { type: [setting.kind, objectType(nested)], ...flags };
    } else if (setting.kind === 'struct') {
      schema.blocks[name] = { ...nested, nesting: 'single' };
    } else {
      schema.blocks[name] = { ...nested, nesting: setting.kind, min: flags.required ? 1 : 0, max: isBlock ? 0 : 1 };
    }
  }
  return schema;
}

// load returns the schema in one folder of the bindings.
function load(folder) {
  const source = fs.readFileSync(path.join(root, 'lib', folder.replaceAll('_', '-'), 'index.js'), 'utf8');
  const classText = definition(source, /^class \w+ extends cdktn\.Terraform/m.exec(source)[0]);
  return block(source, classText, classText);
}

const schema = { config: load('provider'), resources: {}, data: {} };
delete schema.config.attributes.alias; // belongs to the language
for (const file of fs.readdirSync(modules, { recursive: true }).filter(name => /\.(tf|go)$/.test(name))) {
  const text = fs.readFileSync(path.join(modules, file), 'utf8');
  for (const [, mode, type] of text.matchAll(/^(resource|data) "(aws_\w+)"/gm)) {
    if (mode === 'data') schema.data[type] ??= load(`data_${type}`);
    else schema.resources[type] ??= load(type.slice('aws_'.length));
  }
}
fs.writeFileSync(out, JSON.stringify(schema));
console.log(JSON.parse(fs.readFileSync(path.join(root, 'package.json'))).cdktn.provider.version);
