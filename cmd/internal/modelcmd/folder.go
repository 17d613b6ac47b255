package modelcmd

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

const folderHelp = `With --files, the file or folder is stored as it is, for a server such as llama.cpp or vLLM. That
is the default for GGUF and safetensors that have no ONNX file and cannot be converted. Only the
files that the model lacks are uploaded, so an interrupted push continues. Files from hf:// need
no local disk space, and come in only one format. --include and --exclude imply --files.`

// folderFlags are the flags of `model push` for a folder of weights.
type folderFlags struct {
	modeldir.Selection
	files, resend bool
}

func (f *folderFlags) add(flags *pflag.FlagSet) {
	flags.BoolVar(&f.files, "files", false, "store the files as they are, for a server other than the ONNX worker")
	f.addSelection(flags)
	flags.BoolVar(&f.resend, "resend", false, "upload the files that the model already has too, to repair the store")
}

func (f *folderFlags) addSelection(flags *pflag.FlagSet) {
	flags.StringArrayVar(&f.Include, "include", nil,
		"pattern of the files to take, such as '*Q4_K_M.gguf'; repeatable; not for the ONNX worker")
	flags.StringArrayVar(&f.Exclude, "exclude", nil, "pattern of the files to leave out; otherwise like --include")
}

func (f *folderFlags) requested() bool { return f.files || len(f.Include)+len(f.Exclude) > 0 }

// hashed returns the folder to upload for a listing, with the digests of its files.
func (p *pusher) hashed(files *modelfiles.Listing) (_ *client.Folder, err error) {
	if err := cluster.ValidFolder(files.Files); err != nil {
		return nil, fmt.Errorf("%s: %w", p.address, err)
	}
	folder := &client.Folder{Read: files.Read, Resend: p.folders.resend}
	folder.Files = slices.Clone(files.Files)
	folder.Source = files.Source
	if files.Dir != "" {
		if err := modelfiles.CheckFolder(p.cmd.ErrOrStderr(), p.address); err != nil {
			return nil, err
		}
	}
	if files.Hub == nil {
		return folder, hashFolder(p.cmd, folder)
	}

	fmt.Fprintf(p.cmd.ErrOrStderr(), "using %d of the %d files of %s: %s\n",
		len(files.Files), len(files.Hub.Names()), show.Printable(files.Source), modeldir.Summary(files.Names()))
	for i, file := range folder.Files {
		if folder.Files[i].Digest, _, err = files.Hub.Stat(p.cmd.Context(), file.Path); err != nil {
			return nil, fmt.Errorf("%s: %w", p.address, err)
		}
	}
	return folder, nil
}

// hashFolder fills in the digests of a folder's files.
func hashFolder(cmd *cobra.Command, folder *client.Folder) error {
	const step = 16 << 20 // bytes
	var done, total int64
	for _, file := range folder.Files {
		total += file.Size
	}
	bar := show.Bar(cmd.ErrOrStderr(), "read")

	for i, file := range folder.Files {
		sum := sha256.New()
		err := folder.Read(cmd.Context(), file.Path, func(r io.Reader) error {
			for left := file.Size; left > 0 && cmd.Context().Err() == nil; left -= step {
				n, err := io.CopyN(sum, r, min(left, step))
				if err != nil {
					return err
				}
				done += n
				bar.Set(done, total)
			}
			return cmd.Context().Err()
		})
		if err != nil {
			return fmt.Errorf("read %s: %w", file.Path, err)
		}
		folder.Files[i].Digest = fmt.Sprintf("sha256:%x", sum.Sum(nil))
	}
	return nil
}

// pushFiles stores files as they are, without a server.
func (p *pusher) pushFiles(files *modelfiles.Listing) (*cluster.ModelVersion, error) {
	if err := cmp.Or(p.checkNoParameters(), p.checkNoServer("is stored as files")); err != nil {
		return nil, err
	}
	if files.Hub != nil && len(p.folders.Include) == 0 {
		names, err := modeldir.OneFormat(files.Names())
		if err != nil {
			return nil, fmt.Errorf("%s: %w", p.address, err)
		}
		files.Keep(names)
	}
	folder, err := p.hashed(files)
	if err != nil {
		return nil, err
	}

	var uploaded int64
	bar := show.Bar(p.cmd.ErrOrStderr(), "push "+p.name)
	v, err := p.api.PushFolder(p.cmd.Context(), p.name, p.opts, *folder, func(sent, size int64) {
		uploaded = sent
		bar.Set(sent, size)
	})
	if err != nil {
		return nil, err
	}

	fmt.Fprintf(p.cmd.ErrOrStderr(), "uploaded %s; stored as files, for a server other than the ONNX worker\n",
		cli.FormatBytes(uploaded))
	printVersion(p.out, v)
	return v, nil
}

// printFiles prints the files of a folder of weights.
func printFiles(w io.Writer, v *cluster.ModelVersion) error {
	var rows [][]string
	for _, f := range v.Manifest.Files {
		rows = append(rows, []string{show.Printable(f.Path), cli.FormatBytes(f.Size), f.Digest})
	}
	fmt.Fprintln(w)
	return show.Table(w, "FILE (LATEST)|SIZE|DIGEST", rows)
}
