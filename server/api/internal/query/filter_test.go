package query

import (
	"fmt"
	"strings"
	"testing"
)

func TestCostOfFilters(t *testing.T) {
	for filter, want := range map[string]string{
		`any Groups as g { any g.Tasks as task { task.Name matches "^web-[0-9]{2}" } }`: "<nil>",
		`all Groups as _, g { any g.Tasks as task { task.Name == "a" } }`:               "<nil>",
		`any Groups as g { any Tags as tag { tag == "a" } }`:                            "must start from the outer loop",
		`any Tags as tag { ID matches "a" }`:                                            "match it outside the loop",
		`ID == "a" or not ID matches "a{700}"`:                                          "more than 2000 elements",
	} {
		if _, err := (Options{Filter: filter}).CompileFilter(); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got the error %v, want %s", filter, err, want)
		}
	}
}
