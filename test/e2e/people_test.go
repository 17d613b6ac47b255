package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const secretLine = `(?m)^ *[0-9a-f-]{36}$`

// TestPeople takes a member from her first login to her removal, with only the commands that rxvision prints.
func TestPeople(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	t.Parallel()
	hosts := newHosts(t, 2)
	operator, ann := hosts[0], hosts[1]
	settings := filepath.Join(operator.root, "etc/rxvision/server/local.hcl")
	rxtest.Must(t, os.WriteFile(settings, []byte(`cost_interval = "5s"`), 0o644))
	printed := operator.run(0, "server init", "")
	operator.run(0, printed.find(t, `rxvision agent join \S+`)+" --name one", printed.find(t, joinToken))

	operator.run(0, "team add vision --gpus 2", "")
	operator.run(0, "user add bob --team vision", "")
	added := operator.run(0, "user add ann --team vision", "")
	ann.run(0, added.find(t, `rxvision login .*`), added.find(t, secretLine)).has(t, "namespace vision")
	ann.run(1, "user add eve --team vision", "").has(t, "needs a management token")
	ann.run(1, "model deploy shop examples/fashion/fashion.onnx", "").has(t, "Permission denied", "vision-*")
	ann.run(0, "model deploy vision-shop examples/fashion/fashion.onnx", "")
	ann.run(0, "model show vision-shop", "").matches(t, `sha256:\S+ +ann`)

	operator.run(0, "team add speech", "")
	operator.run(0, "user add ann --team speech", "").has(t, "unchanged")
	ann.run(0, "model push speech-m examples/fashion/fashion.onnx", "")
	ann.run(0, "model show speech-m", "").matches(t, `served in +speech`)

	ann.run(0, "secret set FIRST", "one")
	ann.run(0, "secret set SECOND", `two "2"`)
	laptop := newFolder(t, []string{"XDG_CONFIG_HOME=" + ann.root + "/.config"},
		"train.sh", "echo $FIRST $SECOND; exec sleep 600")
	laptop.run(1, small+"--namespace default -- true").has(t, `submit-job in namespace "default"`, "vision")
	following := laptop.start(small + "--name train --secrets nomad/jobs -- sh train.sh")
	following.await(`one two "2"`)

	key := ann.run(0, "key create till --model vision-shop --rate 1/m", "").find(t, secretLine)
	app := laptop.with(binary, "NOMAD_TOKEN="+key)
	infer := "infer vision-shop " + rxtest.Path("examples/fashion/images/0000-9.png")
	app.run(0, infer).has(t, "Ankle boot")
	app.run(1, "key create more --model vision-shop").has(t, "a person's token")
	rxtest.Await(t, "the key's request in the costs", func() bool {
		return strings.Contains(operator.run(0, "cost --by key", "").text, ",1,ann,till")
	})

	operator.run(0, "user remove ann --keys-to bob", "").has(t, "handed to bob: till", "vision train", "vision-shop")
	following.end(1).has(t, "ACL token not found")
	operator.run(0, "key list", "").matches(t, `till +bob +vision-shop +1/m`)
	operator.run(0, "key revoke till", "")
	rxtest.Await(t, "the gateway to refuse the key", func() bool {
		attempt := app.start(infer)
		<-attempt.done
		return strings.Contains(attempt.out.String(), "ACL token not found")
	})

	secrets := result{text: tail(filepath.Join(operator.root, "etc/rxvision/secrets/operator.json"), 1<<20)}
	finder := laptop.with(binary, "NOMAD_TOKEN="+secrets.find(t, `[0-9a-f-]{36}`))
	finder.run(0, "key create kept --model vision-shop")
	operator.run(0, "server reset-token", "")
	finder.run(1, "user list").has(t, "ACL token not found", "check NOMAD_TOKEN")
	operator.run(0, "key list", "").has(t, "kept")

	operator.run(1, "node remove one", "").has(t, "node drain one")
	operator.run(0, "node drain one --deadline 0", "").has(t, "is empty")
	operator.run(0, "node remove one", "")
	operator.run(0, "node enrolled", "").lacks(t, "\nnode ")
	operator.run(1, "node status one", "")
}
