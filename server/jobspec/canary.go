package jobspec

import (
	"net/textproto"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// Canary analysis limits.
const (
	maxCanarySteps  = 32
	maxCanaryStep   = 30 * 24 * time.Hour
	maxCanaryQuery  = 4096 // bytes
	maxCanaryHeader = 256  // bytes in the header value
	wholeShare      = 1_000_000
	oneThousandth   = wholeShare / 1000
)

// Patterns for percentages and header names. A percentage has at most four decimals, so it is a whole number of
// millionths.
var (
	percentage = regexp.MustCompile(`^(\d{1,3})(?:\.(\d{1,4}))? ?%$`)
	fieldName  = regexp.MustCompile(`^[A-Za-z0-9-]{1,128}$`)
)

// canaryAnalysis parses the rx_canary_ keys in a group's meta block. It returns nil if there are none.
func (c *checker) canaryAnalysis(job *cluster.Job, g *cluster.TaskGroup, path string) *cluster.CanaryAnalysis {
	in := map[string]string{} // keys without the rx_canary_ prefix
	at := func(key string) string { return join(path, cluster.MetaCanary+key) }
	for _, key := range sortedKeys(g.Meta) {
		name, ok := strings.CutPrefix(key, cluster.MetaCanary)
		if _, known := metaKeys[key]; !ok || !known {
			continue
		}
		in[name] = g.Meta[key]
		switch {
		case job.Type != cluster.JobTypeService:
			c.errorf(at(name), "has no effect in a job of type %s: only services have canaries", job.Type)
		case g.Update == nil || g.Update.Canary == 0:
			c.errorf(at(name), "has no effect without canaries: set update { canary }")
		case !servesModel(g):
			c.errorf(at(name),
				"has no effect: no task in the group serves a model (onnx or rx_model), so there is no traffic to split")
		case name == "shadow" && slices.ContainsFunc(g.Tasks, speaks(cluster.ProtocolOpenAI)):
			c.errorf(at(name),
				"has no effect with the OpenAI API: answers differ even at temperature 0, so they are not compared")
		case name == "shadow" && (g.ProgramTask() != nil || slices.ContainsFunc(g.Tasks, speaks(cluster.ProtocolHTTP))):
			c.errorf(at(name), "has no effect with a plain HTTP service: its requests may have side effects")
		}
	}
	if len(in) == 0 {
		return nil
	}
	t := &cluster.CanaryAnalysis{}
	for _, key := range sortedKeys(in) {
		text, at := in[key], at(key)
		switch cluster.MetaCanary + key {
		case cluster.MetaCanaryHeader:
			t.Header, t.HeaderValue = c.header(text, at)
		case cluster.MetaCanaryMaxDifference:
			t.MaxDifferent = c.percent(text, at, 1, 1)
		case cluster.MetaCanaryMaxErrors:
			t.MaxErrors = c.percent(text, at, 1, 1)
		case cluster.MetaCanaryMaxLatency:
			t.MaxSlow, t.SlowAfter = c.maxLatency(text, at)
		case cluster.MetaCanaryQuery:
			if t.Query = strings.TrimSpace(text); t.Query == "" || len(t.Query) > maxCanaryQuery {
				c.errorf(at, "is %d bytes long; a query must be 1 to %d bytes", len(t.Query), maxCanaryQuery)
			}
		case cluster.MetaCanaryShadow:
			t.Shadow = c.percent(text, at, oneThousandth, 1) / oneThousandth
		case cluster.MetaCanarySteps:
			t.Steps = c.canarySteps(text, at)
		}
	}
	c.checkCanaryKeys(t, in, at)
	openEnded := len(t.Steps) == 0 || t.Steps[len(t.Steps)-1].For == 0
	if g.Update != nil && g.Update.AutoPromote && openEnded {
		c.errorf(strings.TrimSuffix(path, "meta")+"update.auto_promote",
			"requires %ssteps with a duration on the last step, such as 50%% 10m", cluster.MetaCanary)
	}
	if len(t.Steps) == 0 {
		t.Steps = []*cluster.CanaryAnalysisStep{{}}
	}
	return t
}

// checkCanaryKeys rejects combinations of rx_canary_ keys in which a setting would have no effect.
func (c *checker) checkCanaryKeys(t *cluster.CanaryAnalysis, in map[string]string, at func(string) string) {
	has := func(key string) bool { _, has := in[key]; return has }
	if has("max_difference") && !has("shadow") {
		c.errorf(at("max_difference"), "requires %sshadow: only responses to mirrored requests are compared",
			cluster.MetaCanary)
	}
	getsTraffic := has("header") ||
		slices.ContainsFunc(t.Steps, func(s *cluster.CanaryAnalysisStep) bool { return s.Share != 0 })
	for _, key := range []string{"max_errors", "max_latency"} {
		if has(key) && !getsTraffic {
			c.errorf(at(key), "requires %ssteps: canaries without traffic produce no responses to analyze",
				cluster.MetaCanary)
		}
	}
	stepsOnly := has("steps") && !has("shadow") && !has("header")
	if stepsOnly && slices.ContainsFunc(t.Steps, func(s *cluster.CanaryAnalysisStep) bool { return s.Share == 0 }) {
		c.errorf(at("steps"), "a share of 0%% requires %[1]sheader or %[1]sshadow", cluster.MetaCanary)
	}
}

// speaks returns a function that reports whether a task has its own server with the given protocol.
func speaks(protocol string) func(*cluster.Task) bool {
	return func(t *cluster.Task) bool { return t != nil && t.Server != nil && t.Server.Protocol == protocol }
}

// servesModel reports whether any task in the group serves a model.
func servesModel(g *cluster.TaskGroup) bool {
	return slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool { return t.Serves() })
}

// canarySteps parses a comma-separated list of traffic shares and durations.
func (c *checker) canarySteps(list, path string) (steps []*cluster.CanaryAnalysisStep) {
	parts := strings.Split(list, ",")
	if len(parts) > maxCanarySteps {
		c.errorf(path, "has %d steps; at most %d are allowed", len(parts), maxCanarySteps)
		return []*cluster.CanaryAnalysisStep{{Share: invalidValue, For: invalidValue}}
	}
	for i, part := range parts {
		part = strings.TrimSpace(part)
		_, duration, _ := strings.Cut(part, "%")
		share := strings.TrimSuffix(part, duration)
		duration = strings.TrimSpace(duration)
		step := &cluster.CanaryAnalysisStep{Share: c.percent(share, path, oneThousandth, 0), For: invalidValue}
		if step.Share != invalidValue {
			step.Share /= oneThousandth
		}
		d, err := time.ParseDuration(duration)
		switch {
		case duration == "" && i < len(parts)-1:
			c.errorf(path, "%s needs a duration such as 10m; only the last step may omit it and run until promotion",
				quote(part))
		case duration == "":
			step.For = 0
		case err != nil:
			c.errorf(path, "%s is not a valid duration; examples: 30s, 10m", quote(duration))
		case d <= 0 || d > maxCanaryStep:
			c.errorf(path, "%s: a step duration must be positive and at most %v", quote(duration), maxCanaryStep)
		default:
			step.For = d
		}
		steps = append(steps, step)
	}
	return steps
}

// invalidValue replaces a value that failed validation, to avoid follow-up errors.
const invalidValue = -1

// percent parses a percentage and returns it in millionths. The unit and minimum arguments, also in millionths, are
// the required granularity and the smallest allowed value.
func (c *checker) percent(text, path string, unit, minimum int64) int64 {
	m := percentage.FindStringSubmatch(strings.TrimSpace(text))
	if m == nil {
		c.errorf(path, "%s is not a valid percentage; examples: 5%%, 0.5%%", quote(text))
		return invalidValue
	}
	n, _ := strconv.ParseInt(m[1]+(m[2] + "0000")[:4], 10, 64) // the pattern matches only digits
	switch {
	case n < minimum:
		c.errorf(path, "is %s; it must be positive", quote(text))
	case n > wholeShare:
		c.errorf(path, "%s exceeds 100%%", quote(text))
	case n%unit != 0:
		c.errorf(path, "%s is too precise: use a multiple of %s", quote(text), cluster.Percent(unit))
	default:
		return n
	}
	return invalidValue
}

// maxLatency parses a latency objective such as "p99 250ms". It returns the allowed share of slow responses in
// millionths, and the latency threshold.
func (c *checker) maxLatency(text, path string) (slow int64, after time.Duration) {
	words := strings.Fields(text)
	if len(words) != 2 || !strings.HasPrefix(words[0], "p") || !percentage.MatchString(words[0][1:]+"%") {
		c.errorf(path, "%s must be a percentile and a duration, such as p99 250ms", quote(text))
		return 0, 0
	}
	within := c.percent(words[0][1:]+"%", path, 1, 1)
	after, err := time.ParseDuration(words[1])
	switch {
	case within == wholeShare:
		c.errorf(path, "p100 allows no slow responses and cannot be met; use a lower percentile such as p99.9")
	case err != nil:
		c.errorf(path, "%s is not a valid duration; example: 250ms", quote(words[1]))
	case after < time.Microsecond:
		c.errorf(path, "is %v; it must be at least a microsecond", after)
	}
	return wholeShare - within, after
}

// header parses a request header name with an optional value.
func (c *checker) header(text, path string) (name, value string) {
	name, value, _ = strings.Cut(text, ":")
	name = strings.TrimSpace(name)
	value = strings.TrimSpace(value)
	if !fieldName.MatchString(name) || len(value) > maxCanaryHeader || hasControl(value) {
		c.errorf(path, "%s is not a valid request header; example: X-Track: beta", quote(text))
		return "", ""
	}
	return textproto.CanonicalMIMEHeaderKey(name), value
}
