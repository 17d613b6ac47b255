package main

import (
	"fmt"

	"github.com/grafana/grafana-foundation-sdk/go/common"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
)

// A board is a dashboard.
type board struct {
	name        string // names the file and the UID; never change it, because bookmarks contain the UID
	title       string
	description string
	variables   []variable
	rows        []row
}

// A row is a titled group of panels. The panels of each line share the page's width equally.
type row struct {
	title string
	lines []line
}

type line []panel

// A variable offers the values of a label as a filter. Queries must match it with =~.
type variable struct {
	label  string // also the variable's name
	title  string
	series string // selects the series that have the label; may use earlier variables
}

const (
	tag       = "rxvision"
	gridWidth = 24
)

// datasource refers to the data source variable.
var datasource = common.DataSourceRef{Type: new("prometheus"), Uid: new("${datasource}")}

func uid(name string) string { return "rxvision-" + name }

func (b board) build() (dashboard.Dashboard, error) {
	d := dashboard.NewDashboardBuilder("rxvision / "+b.title).
		Uid(uid(b.name)).
		Description(b.description).
		Tags([]string{tag}).
		Readonly().
		Time("now-1h", "now").
		Refresh("30s").
		Tooltip(dashboard.DashboardCursorSyncCrosshair).
		Link(dashboard.NewDashboardLinkBuilder("rxvision").
			Type(dashboard.DashboardLinkTypeDashboards).Tags([]string{tag}).IncludeVars(true).KeepTime(true)).
		Link(dashboard.NewDashboardLinkBuilder("Runbooks").
			Type(dashboard.DashboardLinkTypeLink).Icon("doc").TargetBlank(true).
			Url("https://github.com/rxvision/rxvision/tree/main/monitoring/runbooks")).
		WithVariable(dashboard.NewDatasourceVariableBuilder("datasource").
			Label("Region").Description("The Prometheus that scrapes the region.").Type("prometheus"))
	for _, v := range b.variables {
		d.WithVariable(v.builder())
	}

	id := uint32(0)
	for _, r := range b.rows {
		id++
		d.WithRow(dashboard.NewRowBuilder(r.title).Id(id))
		for _, l := range r.lines {
			if gridWidth%len(l) != 0 {
				return dashboard.Dashboard{}, fmt.Errorf("row %q: %d panels cannot share %d columns equally",
					r.title, len(l), gridWidth)
			}
			for _, p := range l {
				id++
				d.WithPanel(p.builder(id, uint32(gridWidth/len(l))))
			}
		}
	}
	built, err := d.Build()
	if err != nil {
		return built, err
	}
	for i := range built.Links {
		built.Links[i].Placement = nil // the SDK's default hides links in a menu
	}
	built.Templating.List[0].Refresh = new(dashboard.VariableRefreshOnDashboardLoad)
	return built, nil
}

func (v variable) builder() *dashboard.QueryVariableBuilder {
	query := fmt.Sprintf("label_values(%s, %s)", v.series, v.label)
	return dashboard.NewQueryVariableBuilder(v.label).
		Label(v.title).
		Datasource(datasource).
		Query(dashboard.StringOrMap{String: &query}).
		Definition(query).
		Refresh(dashboard.VariableRefreshOnTimeRangeChanged).
		Sort(dashboard.VariableSortAlphabeticalAsc).
		Multi(true).
		IncludeAll(true).
		AllValue(".+"). // a list of all values would make the queries of a large region too long
		Current(dashboard.VariableOption{
			Text:  dashboard.StringOrArrayOfString{ArrayOfString: []string{"All"}},
			Value: dashboard.StringOrArrayOfString{ArrayOfString: []string{"$__all"}},
		})
}
