package e2e

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// runLayout runs a repository that expects data below a tracked folder and beside itself.
func runLayout(t *testing.T, f *folder) {
	f.write("data/coco.yaml", "names\n", "../disk/1.jpg", "photo\n", "../datasets/voc/2.jpg", "other\n", "train.sh", `
cat data/coco.yaml data/coco/1.jpg ../datasets/voc/2.jpg
git rev-parse HEAD
git init -q ../datasets/own
git clone -q ../datasets/own ../clone 2>&1
mkdir ../outputs
head -c $1 /dev/urandom >../outputs/model
pwd -P >>paths
echo "paths: $(uniq paths | wc -l)"`)
	rxtest.Must(t, os.Symlink("../../disk", filepath.Join(f.dir, "data/coco")))
	commit := f.with("sh").run(0, "-c", "git init -q && git add . && "+
		"git -c user.name=a -c user.email=b commit -qm c && git rev-parse HEAD").find(t, `[0-9a-f]{40}`)

	const run = small + "--data data/coco --data ../datasets/voc "
	f.run(0, run+"--name layout -- sh -e train.sh 40M").
		has(t, "names\nphoto\nother\n", commit, "MiB in .. are not stored", `ln -s "$PWD/kept/outputs" ..`)
	again := f.run(0, run+"--resume layout --sweep model/head.size=1 -- sh -e train.sh {model/head.size}")
	again.has(t, "paths: 1")
	again.lacks(t, "not stored")

	f.run(0, "job download layout -o ../got").lacks(t, ".git")
	if got := f.with("ls").run(0, "../got").text; got != "paths\n" {
		t.Errorf("got the results %q, want only paths", got)
	}
}

func runEqualData(t *testing.T, f *folder) {
	content := make([]byte, 2<<20)
	rand.Read(content)
	f.write("../first/a", string(content), "../second/a", string(content))
	f.run(0, small+"--print --data ../first -- true").has(t, "uploaded 2.0 MiB")
	f.run(0, small+"--print --data ../second -- true").matches(t, `2.0 MiB; uploaded \d+ B`)

	f.write("../third/a", "edited"+string(content[len("edited"):])) // the fingerprint misses this
	f.run(0, small+"--data ../third -- head -c 6 ../third/a").has(t, "edited")
}

func TestIsolatedRunFolders(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	red, blue := r.addTenant("red", ""), r.addTenant("blue", "")

	host := newFolder(t, r.clientEnv(0), "etc/rxvision/agent/local.hcl", "", "lab/coco/1.jpg", "photo\n")
	rxtest.Must(t, os.Chmod(host.dir+"/lab", 0o777))
	rxtest.Must(t, os.Symlink("/bin/true", host.dir+"/systemctl"))
	host.env = append(host.env, "PATH="+host.dir)
	host.run(0, "agent grant-volume --root . --policy red lab", host.dir+"/lab")
	r.addNode(t, "one", "--config", host.dir+"/etc/rxvision/agent")

	t.Run("layout", func(t *testing.T) { runLayout(t, newFolder(t, red)) })

	t.Run("mount", func(t *testing.T) {
		f := newFolder(t, red)
		f.run(1, small+"--mount lab --mount ../sets/coco=lab/coco --mount /mnt/lab=lab -- sh -c",
			"cat lab/coco/* ../sets/coco/* /mnt/lab/coco/*; touch lab/new").has(t, "photo\nphoto\nphoto\n", "Read-only")
		f.run(1, small+"--mount lab:rw -- true").has(t, "Permission denied")
		newFolder(t, blue).run(1, small+"--mount lab -- true").has(t, "Permission denied", "grant-volume")
		host.run(1, small+"--dir lab --mount lab:rw -- true").has(t, "lab is read-only")
	})

	t.Run("files of 0.3.0", func(t *testing.T) {
		f := newFolder(t, red)
		f.run(0, small+"--name old -- sh -c", "rm .rxvision/path; echo >/checkpoints/model")
		f.run(0, small+"--resume old -- realpath -e model").has(t, "/checkpoints/model")
	})
}
