package main

import (
	"strings"
	"testing"
)

func TestHelpStartsWithCommonFlags(t *testing.T) {
	for command, flags := range commonFlags {
		t.Run(command, func(t *testing.T) {
			_, help, _ := rx(t, append(strings.Fields(command), "--help")...)
			before, rest, _ := strings.Cut(help, "Common flags:\n")
			if strings.Contains(before, "\n      --") {
				t.Errorf("other flags come first:\n%s", before)
			}
			section, _, _ := strings.Cut(rest, "\n\n")
			for flag := range strings.FieldsSeq(flags) {
				if !strings.Contains(section, "      --"+flag+" ") {
					t.Errorf("--%s is not among the common flags", flag)
				}
			}
		})
	}
}
