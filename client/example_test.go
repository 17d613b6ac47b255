package client_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

const jobFile = `
variable "name" {}

job "greet" {
  type = "batch"

  group "greeter" {
    task "echo" {
      driver = "exec"

      config {
        command = "/bin/echo"
        args    = ["hello", var.name]
      }
    }
  }
}`

// This example submits a job file and waits until the job has finished.
func Example() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c, err := client.New(serverURL, "", nil)
	if err != nil {
		log.Fatal(err)
	}

	job, err := c.ParseJob(ctx, jobFile, `name = "world"`)
	if err != nil {
		log.Fatal(err)
	}
	if _, err := c.RegisterJob(ctx, job, nil); err != nil {
		log.Fatal(err)
	}

	for {
		if job, err = c.Job(ctx, "greet"); err != nil {
			log.Fatal(err)
		}
		if *job.Status == "dead" {
			break
		}
		time.Sleep(100 * time.Millisecond)
	}

	allocs, err := c.JobAllocations(ctx, "greet")
	if err != nil {
		log.Fatal(err)
	}
	for _, a := range allocs {
		fmt.Println(a.Name, a.ClientStatus)
	}
	// Output: greet.greeter[0] complete
}

// This example runs a command in a copy of a local folder, prints its output, and downloads the files that it writes.
func ExampleClient_SubmitJob() {
	ctx := context.Background()
	c, err := client.New(serverURL, "", nil)
	if err != nil {
		log.Fatal(err)
	}

	req := &apitype.JobRequest{
		Run:       &apitype.RunRequest{Command: []string{"python", "train.py"}},
		Resources: apitype.Resources{MemoryMiB: new(2048)},
	}
	if _, err := c.CheckJob(ctx, req); err != nil { // a refusal comes before the upload
		log.Fatal(err)
	}

	code := client.Upload{Name: "training", Dir: "../examples/training"}
	if code.Files, err = client.ListFiles(code.Dir); err != nil {
		log.Fatal(err)
	}
	if req.Run.Code, _, err = c.Upload(ctx, code); err != nil {
		log.Fatal(err)
	}
	plan, err := c.SubmitJob(ctx, req)
	if err != nil {
		log.Fatal(err)
	}

	job, err := c.FindJob(ctx, plan.JobID)
	if err != nil {
		log.Fatal(err)
	}
	result, err := c.Follow(ctx, job, client.FollowOptions{Output: func(client.LogSource) io.Writer { return os.Stderr }})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(result.Result)

	states, err := c.Checkpoints(ctx, plan.Namespace, plan.JobID)
	if len(states) > 0 {
		_, err = c.Download(ctx, states[len(states)-1], "results", client.DownloadOptions{})
	}
	if err != nil {
		log.Fatal(err)
	}
	// Output: succeeded
}

// This example pushes a model, points an alias at the new version, and lists all models.
func ExampleClient_Push() {
	ctx := context.Background()
	c, err := client.New(serverURL, "", nil)
	if err != nil {
		log.Fatal(err)
	}

	onnx, err := os.ReadFile("../examples/fashion/fashion.onnx")
	if err != nil {
		log.Fatal(err)
	}
	opts := client.PushOptions{Description: "classifies clothes"}
	v, err := c.Push(ctx, "fashion", opts, bytes.NewReader(onnx), int64(len(onnx)), nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := c.SetAlias(ctx, "fashion", "stable", v.Version); err != nil {
		log.Fatal(err)
	}

	models, err := c.Models(ctx)
	if err != nil {
		log.Fatal(err)
	}
	for _, m := range models {
		fmt.Printf("%s %s; stable is version %d\n", m.Name, m.Description, m.Aliases["stable"])
	}
	// Output: fashion classifies clothes; stable is version 1
}

// This example uses the error code to tell a missing job from other failures.
func ExampleClient_Job() {
	c, err := client.New(serverURL, "", nil)
	if err != nil {
		log.Fatal(err)
	}

	job, err := c.Job(context.Background(), "nightly")
	switch {
	case cluster.CodeOf(err) == cluster.CodeNotFound:
		fmt.Println("nightly has not been submitted")
	case err != nil:
		log.Fatal(err)
	default:
		fmt.Println("nightly is", *job.Status)
	}
	// Output: nightly has not been submitted
}

// This example calls a route that has no method of its own.
func ExampleClient_Call() {
	c, err := client.New(serverURL, "", nil)
	if err != nil {
		log.Fatal(err)
	}

	var regions []string
	if err := c.Call(context.Background(), http.MethodGet, []string{"regions"}, nil, nil, &regions); err != nil {
		log.Fatal(err)
	}
	fmt.Println(regions)
	// Output: [global]
}
