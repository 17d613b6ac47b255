package route

import (
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

const (
	v1Model = "/v1/models/{model}[/versions/{version}]"
	v2Model = "/v2/models/{model}[/versions/{version}]"
)

var (
	mayInfer    = []acl.Capability{acl.ModelInfer}
	mayRead     = []acl.Capability{acl.ModelRead}
	mayDescribe = []acl.Capability{acl.ModelRead, acl.ModelInfer} // clients need that to size their requests
	mayLookUp   = []acl.Capability{acl.FeatureRead}               // any feature view admits a call; each is checked later
)

// Table lists all routes. Of several that match a path, the first wins.
var Table = build([]Route{
	// Routes that run a model.
	infer(Infer, v2Model+"/infer", Tensors, Worker|OIP),
	infer("predict", v1Model+":predict", Predict, Worker|OIP),
	infer("classify", v1Model+"/{task}", Photo, Worker),
	infer(Embeddings, "/v1/embeddings", JSON, Worker|OpenAI),
	infer(Rerank, "/v1/rerank", JSON, Worker|OpenAI),
	infer(ClassifyText, "/v1/classify", JSON, Worker|OpenAI),
	generate(Chat, "/v1/chat/completions", JSON),
	generate(Completions, "/v1/completions", JSON),
	generate(Responses, "/v1/responses", JSON),
	generate(Messages, "/v1/messages", JSON),
	infer(CountTokens, "/v1/messages/count_tokens", JSON, OpenAI),
	infer(InputTokens, "/v1/responses/input_tokens", JSON, OpenAI),
	generate(Transcriptions, "/v1/audio/transcriptions", Form),
	{Name: "http", Method: ServiceMethods, Pattern: v1Model + "/http/{path...}", Needs: mayInfer, Codec: Opaque, On: HTTP},

	// Routes that describe a server or its models.
	{Name: Server, Method: "GET", Pattern: "/v2[/]", On: Worker},
	{Name: Live, Method: "GET", Pattern: "/", On: Worker},
	{Name: Live, Method: "GET", Pattern: "/v2/health/live", On: Worker},
	{Name: Ready, Method: "GET", Pattern: "/v2/health/ready", On: Worker},
	{Name: Models, Method: "GET", Pattern: "/v1/models", On: Worker},
	{Name: Index, Method: "POST", Pattern: "/v2/repository/index", On: Worker},
	{Name: AllStatistics, Method: "GET", Pattern: "/v2/models/stats", On: Worker | OIP},
	{Name: Statistics, Method: "GET", Pattern: v2Model + "/stats", Needs: mayRead, On: Worker | OIP},
	{Name: Metadata, Method: "GET", Pattern: v2Model + "[/]", Needs: mayDescribe, On: Worker | OIP},
	{Name: Config, Method: "GET", Pattern: v2Model + "/config", Needs: mayDescribe, On: Worker | OIP},
	{Name: ModelReady, Method: "GET", Pattern: v2Model + "/ready", Needs: mayDescribe, On: Worker},
	{Name: ModelReady, Method: "GET", Pattern: v1Model + "[/]", Needs: mayDescribe, On: Worker},

	// Triton's routes that change a server.
	{Name: Control, Method: "POST", Pattern: "/v2/repository/models/{model}/load", On: Worker},
	{Name: Control, Method: "POST", Pattern: "/v2/repository/models/{model}/unload", On: Worker},
	{Name: ModelSettings, Method: "GET POST", Pattern: "/v2/models/{model}/trace/setting", Needs: mayDescribe, On: Worker},
	{Name: Settings, Method: "GET POST", Pattern: "/v2/trace/setting", On: Worker},
	{Name: Settings, Method: "GET POST", Pattern: "/v2/logging", On: Worker},
	{Name: Settings, Method: "GET", Pattern: "/v2/systemsharedmemory[/region/{name}]/status", On: Worker},
	{Name: Settings, Method: "POST", Pattern: "/v2/systemsharedmemory[/region/{name}]/unregister", On: Worker},
	{Name: Settings, Method: "POST", Pattern: "/v2/systemsharedmemory/region/{name}/register", On: Worker},
	{Name: Settings, Method: "GET", Pattern: "/v2/cudasharedmemory[/region/{name}]/status", On: Worker},
	{Name: Settings, Method: "POST", Pattern: "/v2/cudasharedmemory[/region/{name}]/unregister", On: Worker},
	{Name: Settings, Method: "POST", Pattern: "/v2/cudasharedmemory/region/{name}/register", On: Worker},

	// Feast's routes, which only a gateway serves.
	{Name: FeatureCatalog, Method: "GET", Pattern: "/v1/features", Needs: mayLookUp},
	{Name: Features, Method: "POST", Pattern: "[/v1/features/{name}]/get-online-features", Needs: mayLookUp},
})

func infer(name, pattern string, codec Codec, on Backends) Route {
	return Route{Name: name, Method: "POST", Pattern: pattern, Needs: mayInfer, Codec: codec, On: on}
}

func generate(name, pattern string, codec Codec) Route {
	r := infer(name, pattern, codec, OpenAI)
	r.Streams = true
	return r
}

// choices limits the values of some parts of a pattern.
var choices = map[string][]string{"task": vision.Tasks}

// Names of the routes that need code of their own.
const (
	Infer        = "infer"
	Chat         = "chat"
	Completions  = "completions"
	Responses    = "responses"
	Messages     = "messages"
	ClassifyText = "classify_text"
	Embeddings   = "embeddings"
	Rerank       = "rerank"

	CountTokens    = "count_tokens"
	InputTokens    = "input_tokens"
	Transcriptions = "transcriptions"

	Server         = "server"
	Live           = "live"
	Ready          = "ready"
	Models         = "models"
	Index          = "index"
	AllStatistics  = "all_statistics"
	Statistics     = "statistics"
	Metadata       = "metadata"
	Config         = "config"
	ModelReady     = "model_ready"
	Control        = "control"
	ModelSettings  = "model_settings"
	Settings       = "settings"
	FeatureCatalog = "feature_catalog"
	Features       = "features"
)
