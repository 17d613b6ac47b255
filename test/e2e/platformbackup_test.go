package e2e

import (
	"fmt"
	"regexp"
	"strings"
)

// checkBackupJobs turns on the backup of the servers and of PostgreSQL, and runs the periodic drill. The shell commands
// in settings precede each job, and the drill must restore the listed databases.
func (p *platformJobs) checkBackupJobs(settings, databases string) {
	settings += "export NOMAD_VAR_backup=file://$NOMAD_VAR_data_dir/backup\n"
	p.shell(settings + `rxvision recovery create-key --dir "$HOME"
		install -d -o nobody "$NOMAD_VAR_data_dir/backup"
		for key in backup recovery; do vault kv put "rxvision-kv/$key-key" "key=@$HOME/$key.key"; done
		nomad job run servers.nomad.hcl
		nomad job run postgres.nomad.hcl`)
	p.awaitRecoveryStatus(`(?s)primary has archived the changes up to .*Missing +nothing`)

	p.shell(settings + "nomad job run drill.nomad.hcl; nomad job periodic force -detach rxvision-drill")
	var log string
	p.await("the drill to finish", func() (err error) {
		log, err = p.try(`id=$(nomad operator api /v1/allocations | jq -er 'map(select(
			(.JobID | startswith("rxvision-drill/")) and (.ClientStatus | IN("complete", "failed"))))[0].ID')
			nomad alloc logs "$id"; nomad alloc logs -stderr "$id"`)
		return err
	})
	result{text: log}.has(p.t, "restored PostgreSQL ("+databases+")", "The drill passed")
	if strings.Contains(log, "not measured") {
		p.t.Errorf("the drill did not reach the live region:\n%s", log)
	}
	p.awaitRecoveryStatus(`Drill +passed at`)
}

func (p *platformJobs) awaitRecoveryStatus(expr string) {
	p.await("the status of the backup to match "+expr, func() error {
		if status := p.region("rxvision recovery status || true"); !regexp.MustCompile(expr).MatchString(status) {
			return fmt.Errorf("the status is:\n%s", status)
		}
		return nil
	})
}
