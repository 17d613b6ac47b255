package modelcmd

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

const folderHelp = `With --files, the file or folder is stored as it is, for a server such as llama.cpp or vLLM. That
is the default for GGUF and safetensors that have no ONNX file and cannot be converted. Only the
files that the model lacks are uploaded, so an interrupted push continues. Files from hf:// need
no local disk space.`

// folderFlags are the flags of `model push` for a folder of weights.
type folderFlags struct {
	modeldir.Selection
	files, resend bool
}

func (f *folderFlags) add(flags *pflag.FlagSet) {
	flags.BoolVar(&f.files, "files", false, "store the files as they are, for a server other than the ONNX worker")
	flags.StringArrayVar(&f.Include, "include", nil,
		"pattern of the files to store, such as '*Q4_K_M.gguf'; repeatable; implies --files (default: all, "+
			"but only one format from hf://)")
	flags.StringArrayVar(&f.Exclude, "exclude", nil, "pattern of the files to leave out; repeatable; implies --files")
	flags.BoolVar(&f.resend, "resend", false, "upload the files that the model already has too, to repair the store")
}

func (f *folderFlags) requested() bool { return f.files || len(f.Include)+len(f.Exclude) > 0 }

// find returns the folder of weights that an argument names, or nil if the argument is meant for the ONNX worker.
func (f *folderFlags) find(cmd *cobra.Command, address string) (*client.Folder, error) {
	if strings.HasPrefix(address, hub.Scheme) {
		return f.findOnHub(cmd, address)
	}
	if !f.requested() && !modeldir.IsWeights(address) {
		if _, err := modeldir.Locate(address); !errors.Is(err, modeldir.ErrNoModel) {
			return nil, nil
		}
		entries, _ := os.ReadDir(address) // Find reports the errors
		if !slices.ContainsFunc(entries, func(e os.DirEntry) bool { return modeldir.IsWeights(e.Name()) }) {
			return nil, nil
		}
	}

	if err := modelfiles.CheckFolder(cmd.ErrOrStderr(), address); err != nil {
		return nil, err
	}
	dir, names, err := modeldir.ListFolder(address, f.Selection)
	if err != nil {
		return nil, err
	}
	folder := &client.Folder{Resend: f.resend}
	folder.Read = func(_ context.Context, name string, read func(io.Reader) error) error {
		file, err := os.Open(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		defer file.Close()
		return read(file)
	}
	for _, name := range names {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			return nil, err
		}
		folder.Files = append(folder.Files, cluster.ModelFile{Path: name, Size: info.Size()})
	}
	if err := cluster.ValidFolder(folder.Files); err != nil {
		return nil, fmt.Errorf("%s: %w", address, err)
	}
	return folder, hashFolder(cmd, folder)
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

func (f *folderFlags) findOnHub(cmd *cobra.Command, address string) (*client.Folder, error) {
	from, err := hub.Parse(address)
	if err != nil {
		return nil, err
	}
	c, err := hub.FromEnvironment()
	if err != nil {
		return nil, err
	}
	remote, err := c.Folder(cmd.Context(), from)
	if err != nil {
		return nil, err
	}

	all := remote.Names()
	if !f.requested() {
		if !slices.ContainsFunc(all, modeldir.IsWeights) {
			return nil, nil
		}
		if slices.ContainsFunc(all, func(name string) bool { return path.Ext(name) == ".onnx" }) {
			fmt.Fprintln(cmd.ErrOrStderr(), "taking the ONNX model; add --files to take the weights for another server")
			return nil, nil
		}
	}
	names, err := f.Select(all)
	if err == nil && len(f.Include) == 0 {
		names, err = modeldir.OneFormat(names)
	}
	if err == nil && len(all) == 0 {
		err = fmt.Errorf("the repository has no %q", from.Path)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", address, err)
	}

	folder := &client.Folder{Read: remote.Read, Resend: f.resend}
	folder.Source = remote.Address.String()
	fmt.Fprintf(cmd.ErrOrStderr(), "using %d of the %d files of %s: %s\n",
		len(names), len(all), show.Printable(folder.Source), modeldir.Summary(names))
	for _, name := range names {
		file := cluster.ModelFile{Path: name}
		if file.Digest, file.Size, err = remote.Stat(cmd.Context(), name); err != nil {
			return nil, fmt.Errorf("%s: %w", address, err)
		}
		folder.Files = append(folder.Files, file)
	}
	return folder, nil
}

// pushFolder pushes a folder of weights, and prints the version.
func pushFolder(
	cmd *cobra.Command, api *client.Client, name string, folder *client.Folder, opts client.PushOptions, out io.Writer,
) (*cluster.ModelVersion, error) {
	var uploaded int64
	bar := show.Bar(cmd.ErrOrStderr(), "push "+name)
	v, err := api.PushFolder(cmd.Context(), name, opts, *folder, func(sent, size int64) {
		uploaded = sent
		bar.Set(sent, size)
	})
	if err != nil {
		return nil, err
	}

	fmt.Fprintf(cmd.ErrOrStderr(), "uploaded %s; stored as files, for a server other than the ONNX worker\n",
		cli.FormatBytes(uploaded))
	printVersion(out, v)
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
