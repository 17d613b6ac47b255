//go:build !laptop

package local

import (
	"bytes"
	"context"
	_ "embed" // for mlflowRequirements
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
)

// mlflowRequirements pins MLflow and the packages that its server imports. It leaves out the libraries that only
// clients need, such as pandas and scikit-learn, which make up three quarters of the size.
//
//go:embed mlflow-requirements.txt
var mlflowRequirements []byte

// MLflowDir returns the directory of MLflow's database, artifacts and socket.
func (d Dev) MLflowDir() string { return filepath.Join(d.DataDir, "mlflow") }

// MLflowSocket returns the path of the socket on which MLflow listens. Other users cannot enter its directory.
func (d Dev) MLflowSocket() string { return filepath.Join(d.MLflowDir(), "mlflow.sock") }

// MLflowProgram returns the path of the program that InstallMLflow installs.
func (d Dev) MLflowProgram() string { return filepath.Join(d.MLflowDir(), "python", "bin", "mlflow") }

// MLflowChild returns the process of an MLflow server. Its default settings would start 16 processes.
func (d Dev) MLflowChild(program string) Child {
	return Child{
		Name: "mlflow", Program: program, Dir: d.MLflowDir(),
		Args: []string{
			"server", "--workers", "1", "--enable-workspaces", "--backend-store-uri", "sqlite:///mlflow.db",
			"--artifacts-destination", filepath.Join(d.MLflowDir(), "artifacts"),
			"--uvicorn-opts", "--no-access-log --uds " + filepath.Base(d.MLflowSocket()),
		},
		Env: []string{
			"MLFLOW_DISABLE_TELEMETRY=true", "MLFLOW_MODEL_CATALOG_URI=", "MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false",
		},
	}
}

// InstallMLflow installs the pinned MLflow as MLflowProgram, unless that has been done. It prints progress to out.
func (d Dev) InstallMLflow(ctx context.Context, out io.Writer) error {
	env := filepath.Dir(filepath.Dir(d.MLflowProgram()))
	stamp := filepath.Join(env, "installed.txt")
	if installed, _ := os.ReadFile(stamp); bytes.Equal(installed, mlflowRequirements) {
		return nil
	}
	fmt.Fprintf(out, "installing MLflow in %s with pip (250 MB, about a minute)\n", env)
	for _, args := range [][]string{
		{"python3", "-m", "venv", "--clear", env},
		{
			filepath.Join(env, "bin", "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check",
			"--no-deps", "--no-compile", "--only-binary", ":all:", "--requirement", "/dev/stdin",
		},
	} {
		cmd := exec.CommandContext(ctx, args[0], args[1:]...)
		cmd.Stdin = bytes.NewReader(mlflowRequirements)
		cmd.Stdout = out
		cmd.Stderr = out
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("install MLflow: %s -m %s: %w; this needs Python 3.11 or later with venv, "+
				"or name an installed MLflow with --mlflow-program", args[0], args[2], err)
		}
	}
	return os.WriteFile(stamp, mlflowRequirements, 0o600)
}
