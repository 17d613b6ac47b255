package engine

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/smallyaml"
)

const (
	mlflowManifest = "MLmodel"
	maxTrial       = cluster.MaxProgram / 2 // bytes
	maxTrialValues = 4096
)

var (
	// requirement matches the name and the extras at the start of a line.
	requirement = regexp.MustCompile(`^(\w[\w.-]*)(\[[\w, -]*\])?`)
	// localFile matches a requirement that names another file.
	localFile = regexp.MustCompile(
		`(?m)^\s*(-[rcef]|--(requirement|constraint|editable|find-links)|[./]|[\w.-]+/|\S+\.(whl|zip|gz)\b|.*file:)`)
	// localBuild matches a pin such as ==2.1.0+cu121, which PyPI cannot have.
	localBuild   = regexp.MustCompile(`(==[\d.]+)\+(?:cpu|cu\d+)\b`)
	largeLibrary = regexp.MustCompile(`(?i)torch|tensorflow|\bjax|transformers|ultralytics|spacy|pyspark`)
	minorVersion = regexp.MustCompile(`^3\.\d{1,2}\b`)
	release      = regexp.MustCompile(`^\d{1,3}\.\d{1,3}\.\d{1,3}$`)
)

func packageName(line string) string {
	m := requirement.FindStringSubmatch(line)
	if m == nil {
		return ""
	}
	return strings.ReplaceAll(strings.ToLower(m[1]), "_", "-")
}

func requires(lines []string, name string) bool {
	return slices.ContainsFunc(lines, func(line string) bool { return packageName(line) == name })
}

func (d *draft) hasCommand() bool { return len(d.Args) > 0 && !strings.HasPrefix(d.Args[0], "-") }

func (d *draft) planCommand(ctx context.Context) error {
	switch p := &d.Program; p.Protocol {
	case cluster.ProtocolHTTP:
		p.Paths = "GET /*, POST /*, PUT /*, PATCH /*, DELETE /*"
	case cluster.ProtocolOIP:
		p.Health = "/v2/health/ready"
	}
	listed, err := d.readStart(ctx, d.Packages.File, maxSmallFile)
	if err != nil {
		return err
	}
	d.Files = d.paths
	d.Program.MemoryMiB = reserve(d.pythonMemory(string(listed)))
	d.Summary = fmt.Sprintf("a folder for %.50s: %.0f MiB of files", d.Args[0], d.sizeOf(d.paths)/mib)
	return nil
}

// pythonMemory estimates a process with some packages that loads all files. Loading a pickle takes twice its size.
func (d *draft) pythonMemory(packages string) float64 {
	base := 512.0 * mib
	if d.Image != "" || largeLibrary.MatchString(packages+strings.Join(d.Packages.With, " ")) {
		base = 2 * gib
	}
	if d.GPUs > 0 {
		base += 2 * gib
	}
	return base + 2*d.sizeOf(d.paths)
}

// mlflowModel is an MLmodel file.
type mlflowModel struct {
	Version string `yaml:"mlflow_version"`
	Flavors struct {
		Python *struct {
			Version string `yaml:"python_version"`
		} `yaml:"python_function"`
	}
	Signature struct{ Inputs string }
}

func (d *draft) planMLflow(ctx context.Context) error {
	text, err := d.read(ctx, mlflowManifest, maxSmallFile)
	if err != nil {
		return err
	}
	var m mlflowModel
	if err := smallyaml.Unmarshal(text, &m); err != nil {
		return invalid("%s: %.300s", mlflowManifest, err.Error())
	}
	if m.Flavors.Python == nil {
		return invalid("%s lacks the flavor python_function, which MLflow's server needs: log a model that has a "+
			"predict method, or wrap it in mlflow.pyfunc.PythonModel", mlflowManifest)
	}
	if !d.has("requirements.txt") && d.Image == "" {
		return invalid("the MLflow model has no requirements.txt: add one that lists its packages")
	}
	listed, err := d.read(ctx, "requirements.txt", maxSmallFile)
	if err != nil {
		return err
	}
	d.requireMLflow(string(listed), m.Version)

	workers := 1
	if err := d.takeNumbers(map[string]*int{"--workers -w": &workers}); err != nil {
		return err
	}
	workers = max(workers, 1)
	d.pass("--workers", workers)
	d.Slots = cmp.Or(d.Slots, 4*workers) // each request in progress takes memory
	d.Files = d.paths
	d.Summary = fmt.Sprintf("an MLflow model for MLflow's server: %.0f MiB of files", d.sizeOf(d.paths)/mib)
	p := &d.Program
	p.Packages.Version = cmp.Or(d.Packages.Version, minorVersion.FindString(m.Flavors.Python.Version))
	p.Health = "/ping"
	p.Paths = "POST /invocations, GET /ping, GET /health, GET /version"
	p.MemoryMiB = reserve(256*mib + float64(workers)*d.pythonMemory(string(listed)))
	if d.Trial != nil {
		return nil
	}
	return d.tryMLflow(ctx, m.Signature.Inputs)
}

// requireMLflow selects a model's requirements, and adds those of the server of the version that has saved it.
func (d *draft) requireMLflow(listed, version string) {
	needsFiles := localFile.MatchString(listed)
	if pin := localBuild.FindString(listed); pin != "" && !needsFiles && !strings.Contains(listed, "index-url") {
		d.notice("PyPI has no builds such as %.50s, so the model gets the usual build of that version.", pin[2:])
		listed = localBuild.ReplaceAllString(listed, "$1")
	}
	lines := strings.Split(strings.TrimSpace(listed), "\n")

	var server []string
	if !requires(lines, "mlflow") {
		server = []string{"mlflow"}
		mayBePinned := needsFiles || requires(lines, "mlflow-skinny")
		if release.MatchString(version) && !mayBePinned {
			server[0] += "==" + version
		}
	}
	isOld := strings.HasPrefix(version, "1.") || strings.HasPrefix(version, "2.")
	if isOld && !requires(lines, "setuptools") {
		server = append(server, "setuptools<81") // for pkg_resources
	}

	if needsFiles {
		d.Program.Packages.File = "requirements.txt"
		d.Program.Packages.With = append(d.Program.Packages.With, server...)
	} else {
		d.requirements = slices.Concat(lines, server)
	}
}

func (d *draft) tryMLflow(ctx context.Context, signature string) error {
	example, err := d.readStart(ctx, "serving_input_example.json", maxSmallFile)
	if err != nil {
		return err
	}
	var compact bytes.Buffer
	if json.Compact(&compact, example) == nil { // otherwise it may hold NaN, which the server takes
		example = compact.Bytes()
	}
	if len(example) == 0 || len(example) > maxTrial {
		const advice = "Log it with a small input_example, or add --trial /invocations=FILE."
		example = rowOfOnes(signature)
		if len(example) == 0 || len(example) > maxTrial {
			d.notice("The model gets no trial request before it serves. " + advice)
			return nil
		}
		d.notice("The model's trial request is a row of ones. " + advice)
	}
	d.Program.Trial = jsonTrial("/invocations", string(example))
	return nil
}

// rowOfOnes returns a request for a signature of real numbers, or nil. Other types may be categories or IDs, for which
// a sound model can reject a made-up value.
func rowOfOnes(signature string) []byte {
	var inputs []struct {
		Name, Type string
		Tensor     struct {
			DType string
			Shape []int
		} `json:"tensor-spec"`
	}
	isShort := strings.Count(signature, ",") <= 4*maxTrialValues
	if !isShort || json.Unmarshal([]byte(signature), &inputs) != nil || len(inputs) == 0 {
		return nil
	}
	ones := func(n int) string { return "[[1.0" + strings.Repeat(",1.0", n-1) + "]]" }

	if t := inputs[0].Tensor; len(inputs) == 1 && inputs[0].Name == "" {
		isTable := strings.HasPrefix(t.DType, "float") && len(t.Shape) == 2 && t.Shape[0] == -1
		if !isTable || t.Shape[1] < 1 || t.Shape[1] > maxTrialValues {
			return nil
		}
		return fmt.Appendf(nil, `{"inputs":%s}`, ones(t.Shape[1]))
	}
	var names []string
	for _, column := range inputs {
		if column.Name == "" || (column.Type != "double" && column.Type != "float") {
			return nil
		}
		names = append(names, column.Name)
	}
	columns, _ := json.Marshal(names) // strings cannot fail
	return fmt.Appendf(nil, `{"dataframe_split":{"columns":%s,"data":%s}}`, columns, ones(len(names)))
}
