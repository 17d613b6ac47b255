// Package sim is a deterministic simulator for a whole region. It runs three to five servers, their nodes and their
// users in one goroutine and in virtual time, and injects faults into all of them. All randomness comes from one
// seed, so a failing run fails at the same step when repeated.
//
// The simulator uses the real cluster.State, including its codec and snapshots, and the real scheduler through
// scheduler.Steps. It uses simplified models of the network, disks, clocks, agents, users and the replicated log. The
// log has terms and elections, and commits an entry once a majority has synced it. The chaos suite tests real Raft,
// gRPC and disks.
//
// The leader also runs the real history, model evaluations, cost meter and census. Any panic fails the run.
// Users purge and replace jobs while they are planned, and nodes report nonsense, which meets the servers' validation.
//
// It checks these invariants:
//   - After every command: all servers get the same result, a request is applied only once, and compare-and-set
//     succeeds only with the current index.
//   - Periodically and at the end: State.Check passes, and states at the same index have the same hash.
//   - On the nodes: no device is assigned twice.
//   - Once the faults stop: no acknowledged write is lost, all work drains, and no unwanted task is running.
//
// The package also replays workloads from a real cluster, without faults. [Trace.Replay] measures how much GPU
// capacity placement manages to allocate. [Trace.Day] simulates a day of arrivals, preemptions and checkpoints to
// measure waiting times and the cost of preemption. [CostDay] measures what such a day costs on rented nodes.
package sim
