// Package client is the Go client of a server's HTTP API. It submits jobs, pushes models and operates nodes. To call a
// model, use any Open Inference Protocol client instead.
//
// Jobs, allocations and evaluations use the types of Nomad's Go client, github.com/hashicorp/nomad/api. To submit a job
// file, let the server parse it with [Client.ParseJob] and pass the result to [Client.RegisterJob].
//
// To run a folder, a model or an evaluation as the short commands do, call [Client.CheckJob], [Client.Upload],
// [Client.SubmitJob], [Client.Follow] and [Client.Download]. Uploads and downloads need Linux or macOS.
//
// # Errors
//
// If the server rejects a request, the error is a [*cluster.Error]. Use [cluster.CodeOf] to tell the reasons apart. The
// text is for people and may change. Ignore a method's other results if it returns an error.
//
// # Compatibility
//
// This package and [apitype] are the only ones that promise compatibility, together with the records and error codes of
// package [cluster] that they return. A release may add methods, fields and error codes, but it does not remove them or
// change their meaning. Use keyed struct literals, so that a new field cannot break your program. Everything else in
// this module may change in any release.
//
// This package does not link the server's code, and needs no cgo.
package client
