package main

import "testing"

func TestAuditSettings(t *testing.T) {
	var c auditConfig
	err := c.flags().Parse([]string{
		"--audit-mode=on", "--audit-rotate-bytes=100", "--audit-rotate-duration=1ms", "--audit-rotate-max-files=-1",
		"--audit-exclude=GET /v1/metrics,/v1/job/web",
	})
	if err != nil {
		t.Fatal(err)
	}
	const want = `--audit-exclude "/v1/job/web" matches no route: write * in place of a name or ID, as in /v1/job/*/summary
--audit-mode "on": use off, best-effort, enforced or synced
--audit-rotate-bytes 100: want at least 65536, or 0
--audit-rotate-duration 1ms: want at least 1s, or 0
--audit-rotate-max-files -1: want a positive number, or 0`
	if err := c.check(); err == nil || err.Error() != want {
		t.Errorf("got:\n%v\nwant:\n%s", err, want)
	}
}
