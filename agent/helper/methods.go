package helper

import (
	"encoding/json"
	"io/fs"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// None is an empty message.
type None struct{}

// The methods of the agent.
const (
	// Progress postpones Limits.Stall, as every other call to the agent does.
	Progress Method[None, None] = "progress"
	// Notice calls Options.Notice.
	Notice Method[Message, None] = "notice"
	// Store calls Options.Store.
	Store Method[StoreRequest, Attached] = "store"
	// SaveState stores the WorkDir.State for the next helper.
	SaveState Method[json.RawMessage, None] = "save-state"
	// LinkFiles links files from the previous version of some data into the new one. The data holds their paths,
	// separated by zero bytes, and the result holds those that are not linked.
	LinkFiles Method[Attached, Attached] = "link-files"
)

// A Message is a text for the task's events.
type Message struct {
	Text    string
	Warning bool
}

// A StoreRequest has the fields of a pb.CheckpointRequest. The agent adds the allocation.
type StoreRequest struct {
	Get, Put, Input string
	Report          []byte
	Known           uint64
	Attached
}

// The methods of a helper for a task's checkpoint directory. All but the first two need OpenWorkDir.
const (
	// ParseAnnouncement parses the data as rx_checkpoint.json.
	ParseAnnouncement Method[Attached, cluster.Checkpoint] = "parse-announcement"
	// OpenWorkDir takes over the directory.
	OpenWorkDir Method[WorkDir, None] = "open-work-dir"

	// Restore fills it for a run of the task. An error with cluster.CodeInvalid is permanent.
	Restore Method[Ownership, Saved] = "restore"
	// Sync stores it if the running task has finished a save.
	Sync Method[Announcement, Saved] = "sync"
	// AwaitPause returns once the task's writes have paused.
	AwaitPause Method[None, None] = "await-pause"
	// Finish stores it as the task has left it. An error with cluster.CodeInvalid is permanent.
	Finish Method[Exit, Saved] = "finish"
)

// A WorkDir has the settings of a checkpoint.Config. The directory is attached, and for a workspace also the seed file.
type WorkDir struct {
	Rank, Ranks  int
	MaxBytes     int64
	Code, Resume string
	Scratch      []string
	ResumeIf     string
	Links        map[string]string
	State        json.RawMessage `json:",omitempty"`
	Attached
}

// Ownership applies to the files that a helper creates for a task.
type Ownership struct {
	Perm     fs.FileMode // of directories
	UID, GID int         // -1 means the helper's
}

// An Announcement has the text of rx_checkpoint.json attached, if there is one.
type Announcement struct {
	Dirs     []string  // where the task may see its checkpoint directory
	Modified time.Time // of the file
	Attached
}

// An Exit describes the end of a run. It has failed if it has neither succeeded nor stopped.
type Exit struct {
	Succeeded bool // it exited with code 0, without being asked to
	Stopped   bool // it was asked to stop, and exited by itself
	Synced    bool // its files were written to the disk afterwards
	At        time.Time
	Announcement
}

// Saved describes a task's checkpoints after a call, even one that has failed.
type Saved struct {
	HeadID string // of the newest good state, or ""
	// Checkpoint is that state, or the restored one after Restore. Its path is relative. It may be nil.
	Checkpoint *cluster.Checkpoint
	// Succeeded is the Exit.Succeeded of the first call of Finish, or nil before that.
	Succeeded *bool

	ResumePath string // after Restore: the relative path for cluster.MetaResumeArgs, or "" if they do not apply
	HostFault  bool   // the call has failed because of the node
	Partial    bool   // Finish has failed only because it left out an overfull folder
}

// AnnouncementFile is the file in a task's local directory that names its checkpoint.
const AnnouncementFile = "rx_checkpoint.json"

// The methods of a helper for one source of data, in their order. An error with cluster.CodeInvalid is permanent.
const (
	// ListData lists the files.
	ListData Method[DataSource, DataVersion] = "list-data"
	// CheckData proves that the credentials may read files that the node has already: all of them, or else a sample.
	CheckData Method[bool, None] = "check-data"
	// PlanData takes over an empty directory. If the listing of the previous version is attached too, it links the files
	// that have not changed.
	PlanData Method[Attached, DataSize] = "plan-data"
	// FetchData writes the other files, and then their listing to the attached file.
	FetchData Method[Attached, None] = "fetch-data"
	// WritePin writes the pin to the attached file.
	WritePin Method[Attached, None] = "write-pin"
)

// A DataSource names data. A pin lists its files. If an earlier pin with the same label is attached, the result has
// exactly those files.
type DataSource struct {
	Location string
	Path     string            // see cluster.DataSource
	Env      map[string]string // the task's cluster.BucketVariables
	Label    string
	Attached
}

// A DataVersion identifies the contents of a source.
type DataVersion struct {
	Digest [16]byte
	Pinned bool // the earlier pin holds
}

// DataSize is the space that data takes on a disk, in bytes.
type DataSize struct{ Total, Unwritten int64 }

// ServeIndex starts a proxy of the package index on the attached listener. It ends with its helper.
const ServeIndex Method[Index, None] = "serve-index"

// An Index configures that proxy.
type Index struct {
	URL    string // with the operator's credentials
	Secret string // the password that clients must send
	Attached
}

// RenameImage copies the archive of a container image, with only the wanted image under a new name. An error with
// cluster.CodeInvalid is permanent.
const RenameImage Method[ImageArchive, None] = "rename-image"

// MaxImageBytes limits such an archive, before and after decompression.
const MaxImageBytes = 100 << 30

// An ImageArchive has the archive attached, and then the pipe for its copy.
type ImageArchive struct {
	Wanted, Name string
	Attached
}
