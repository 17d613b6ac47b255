package main

import (
	"cmp"
	"strconv"
	"strings"

	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/common"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	statpanel "github.com/grafana/grafana-foundation-sdk/go/stat"
	tablepanel "github.com/grafana/grafana-foundation-sdk/go/table"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
	"github.com/grafana/grafana-foundation-sdk/go/units"
)

// A panel is a stat, a graph or a table.
type panel interface {
	builder(id, width uint32) cog.Builder[dashboard.Panel]
}

// scrapeInterval is the shortest step of a query. Grafana derives $__rate_interval from it.
const scrapeInterval = "10s"

// A stat shows one current value.
type stat struct {
	title, help string
	unit        string
	limits      limits
	states      []string // names of the values 0, 1 and so on
	age         bool     // the value is the time since a timestamp, which is 0 before the first event
	empty       string   // shown instead of "No data" if that is a normal state
	opens       string   // the dashboard that has the details
	expr        string
}

func (s stat) builder(id, width uint32) cog.Builder[dashboard.Panel] {
	b := statpanel.NewPanelBuilder().
		Id(id).Span(width).Height(4).
		Title(s.title).Description(s.help).Unit(cmp.Or(s.unit, units.Number)).
		Datasource(datasource).Interval(scrapeInterval).
		WithTarget(target(0, s.expr).Instant()).
		ReduceOptions(common.NewReduceDataOptionsBuilder().Calcs([]string{"lastNotNull"})).
		Orientation(common.VizOrientationAuto).
		GraphMode(common.BigValueGraphModeNone).
		ColorScheme(dashboard.NewFieldColorBuilder().Mode(dashboard.FieldColorModeIdThresholds)).
		Thresholds(s.limits.builder()).
		Mappings(mappings(s.states))
	if s.empty != "" {
		b.NoValue(s.empty)
	}
	if s.age {
		never := dashboard.NewRangeMap()
		never.Options.From = new(1e9)
		never.Options.Result = dashboard.ValueMappingResult{Text: new("Never"), Color: new("red")}
		b.Mappings([]dashboard.ValueMapping{{RangeMap: never}})
	}
	if s.opens != "" {
		b.DataLinks([]cog.Builder[dashboard.DashboardLink]{link(s.opens)})
	}
	return b
}

// A graph shows values over time.
type graph struct {
	title, help string
	unit        string
	limits      limits // drawn as dashed lines
	stacked     bool
	queries     []query
}

type query struct{ legend, expr string }

func (g graph) builder(id, width uint32) cog.Builder[dashboard.Panel] {
	b := timeseries.NewPanelBuilder().
		Id(id).Span(width).Height(8).
		Title(g.title).Description(g.help).Unit(cmp.Or(g.unit, units.Number)).
		Datasource(datasource).Interval(scrapeInterval).
		ColorScheme(dashboard.NewFieldColorBuilder().Mode(dashboard.FieldColorModeIdPaletteClassic)).
		AxisSoftMin(0).
		Legend(common.NewVizLegendOptionsBuilder().
			ShowLegend(true).DisplayMode(common.LegendDisplayModeList).Placement(common.LegendPlacementBottom)).
		Tooltip(common.NewVizTooltipOptionsBuilder().Mode(common.TooltipDisplayModeMulti).Sort(common.SortOrderDescending))
	for i, q := range g.queries {
		b.WithTarget(target(i, q.expr).Range().LegendFormat(q.legend))
	}
	if g.limits != nil {
		b.Thresholds(g.limits.builder()).
			ThresholdsStyle(common.NewGraphThresholdsStyleConfigBuilder().Mode(common.GraphThresholdsStyleModeDashed))
	}
	if g.stacked {
		b.Stacking(common.NewStackingConfigBuilder().Mode(common.StackingModeNormal).Group("A")).FillOpacity(30)
	}
	return b
}

// A table shows current values, with one line per combination of labels. It is sorted by its first column.
type table struct {
	title, help string
	labels      []string // every column's query must return exactly these
	ascending   bool
	columns     []column
}

// filteredBy maps a label to the dashboard that has it as a variable. In tables, the label's values link there.
var filteredBy = map[string]string{"model": "model", "node": "node", "node_pool": "node", "namespace": "tenants"}

type column struct {
	title  string
	unit   string
	limits limits
	states []string // names of the values 0, 1 and so on
	expr   string
}

func (t table) builder(id, width uint32) cog.Builder[dashboard.Panel] {
	b := tablepanel.NewPanelBuilder().
		Id(id).Span(width).Height(8).
		Title(t.title).Description(t.help).
		Datasource(datasource).Interval(scrapeInterval).
		Align(common.FieldTextAlignmentAuto).
		CellOptions(common.TableCellOptions{TableAutoCellOptions: common.NewTableAutoCellOptions()}).
		Filterable(true).
		Footer(common.NewTableFooterOptionsBuilder().Reducer([]string{})).
		SortBy([]cog.Builder[common.TableSortByFieldState]{
			common.NewTableSortByFieldStateBuilder().DisplayName(t.columns[0].title).Desc(!t.ascending),
		})

	order := map[string]int{}
	for i, label := range t.labels {
		order[label] = i
	}
	titles := map[string]string{}
	for i, c := range t.columns {
		b.WithTarget(target(i, c.expr).Instant().Format(prometheus.PromQueryFormatTable))
		field := "Value"
		if len(t.columns) > 1 {
			field += " #" + refID(i)
		}
		order[field] = len(t.labels) + i
		titles[field] = c.title
		b.OverrideByName(c.title, c.properties())
	}
	for _, label := range t.labels {
		name, ok := filteredBy[label]
		if !ok {
			continue
		}
		url := linkURL(name) + "&var-" + label + "=${__value.text:percentencode}"
		links := []map[string]string{{"title": linkTitle(name), "url": url}}
		b.OverrideByName(label, []dashboard.DynamicConfigValue{{Id: "links", Value: links}})
	}
	return b.
		WithTransformation(dashboard.DataTransformerConfig{Id: "merge", Options: map[string]any{}}).
		WithTransformation(dashboard.DataTransformerConfig{Id: "organize", Options: map[string]any{
			"excludeByName": map[string]bool{"Time": true},
			"indexByName":   order,
			"renameByName":  titles,
		}})
}

func (c column) properties() []dashboard.DynamicConfigValue {
	all := []dashboard.DynamicConfigValue{
		{Id: "unit", Value: cmp.Or(c.unit, units.Number)}, {Id: "mappings", Value: mappings(c.states)},
	}
	if c.limits == nil {
		return all
	}
	return append(all,
		dashboard.DynamicConfigValue{Id: "thresholds", Value: dashboard.ThresholdsConfig{
			Mode: dashboard.ThresholdsModeAbsolute, Steps: c.limits,
		}},
		dashboard.DynamicConfigValue{Id: "custom.cellOptions", Value: common.NewTableColorTextCellOptions()},
	)
}

// limits assigns colors to ranges of values. Without limits, a value has the color of text.
type limits []dashboard.Threshold

// above returns limits that turn orange at warning and red at critical.
func above(warning, critical float64) limits {
	return limits{{Color: "green"}, {Color: "orange", Value: &warning}, {Color: "red", Value: &critical}}
}

// below returns limits that turn orange below warning and red below critical.
func below(warning, critical float64) limits {
	return limits{{Color: "red"}, {Color: "orange", Value: &critical}, {Color: "green", Value: &warning}}
}

// Limits for counts and flags.
var (
	wantZero = limits{{Color: "green"}, {Color: "red", Value: new(1.0)}}
	wantSome = limits{{Color: "red"}, {Color: "green", Value: new(1.0)}}
)

func (l limits) builder() *dashboard.ThresholdsConfigBuilder {
	if l == nil {
		l = limits{{Color: "text"}}
	}
	return dashboard.NewThresholdsConfigBuilder().Mode(dashboard.ThresholdsModeAbsolute).Steps(l)
}

// mappings names the values 0, 1 and so on. It shows NaN, the ratio or quantile of no requests, as a neutral dash.
func mappings(states []string) []dashboard.ValueMapping {
	if states == nil {
		nan := dashboard.NewSpecialValueMap()
		nan.Options.Match = dashboard.SpecialValueMatchNullAndNan
		nan.Options.Result = dashboard.ValueMappingResult{Text: new("-"), Color: new("text")}
		return []dashboard.ValueMapping{{SpecialValueMap: nan}}
	}
	names := map[string]dashboard.ValueMappingResult{}
	for i, state := range states {
		names[strconv.Itoa(i)] = dashboard.ValueMappingResult{Text: &state}
	}
	values := &dashboard.ValueMap{Type: dashboard.MappingTypeValueToText, Options: names}
	return []dashboard.ValueMapping{{ValueMap: values}}
}

func refID(i int) string { return string(rune('A' + i)) }

// target returns a panel's i-th query. Runs of white space in expr become one space.
func target(i int, expr string) *prometheus.DataqueryBuilder {
	return prometheus.NewDataqueryBuilder().
		RefId(refID(i)).
		Datasource(datasource).
		EditorMode(prometheus.QueryEditorModeCode).
		Expr(strings.Join(strings.Fields(expr), " "))
}

func link(name string) *dashboard.DashboardLinkBuilder {
	return dashboard.NewDashboardLinkBuilder(linkTitle(name)).
		Type(dashboard.DashboardLinkTypeLink).Url(linkURL(name))
}

func linkTitle(name string) string { return "Open the " + name + " dashboard" }

// linkURL returns the address of a dashboard with the current data source and time range.
func linkURL(name string) string {
	return "/d/" + uid(name) + "?${datasource:queryparam}&${__url_time_range}"
}
