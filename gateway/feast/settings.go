package feast

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/rxvision/rxvision/internal/smallyaml"
)

// settings holds the parts of a feature_store.yaml that concern reading. It contains credentials.
type settings struct {
	Project    string           `yaml:"project"`
	Registry   registrySettings `yaml:"registry"`
	Online     storeSettings    `yaml:"online_store"`
	Offline    typeSetting      `yaml:"offline_store"`
	Auth       typeSetting      `yaml:"auth"`
	KeyVersion int              `yaml:"entity_key_serialization_version"`

	text string // the file after expansion, to detect changes
	dir  string // relative paths start here
}

type registrySettings struct {
	Type       string `yaml:"registry_type"`
	Path       string `yaml:"path"`
	ReadPath   string `yaml:"read_path"`
	Versioning bool   `yaml:"enable_online_feature_view_versioning"`
	Cert       string `yaml:"cert"`   // remote
	TLS        bool   `yaml:"is_tls"` // remote
	SQLAlchemy struct {
		ConnectArgs map[string]string `yaml:"connect_args"`
	} `yaml:"sqlalchemy_config_kwargs"`
}

type storeSettings struct {
	Type string `yaml:"type"`

	// Redis.
	Connection     string `yaml:"connection_string"`
	RedisType      string `yaml:"redis_type"`
	SentinelMaster string `yaml:"sentinel_master"`
	KeyTTL         string `yaml:"key_ttl_seconds"`
	SkipDedup      bool   `yaml:"skip_dedup"`

	// PostgreSQL.
	Host        string `yaml:"host"`
	Port        string `yaml:"port"`
	Database    string `yaml:"database"`
	Schema      string `yaml:"db_schema"`
	User        string `yaml:"user"`
	Password    string `yaml:"password"`
	MaxConns    string `yaml:"max_conn"`
	SSLMode     string `yaml:"sslmode"`
	SSLKey      string `yaml:"sslkey_path"`
	SSLCert     string `yaml:"sslcert_path"`
	SSLRootCert string `yaml:"sslrootcert_path"`

	// A Feast server, as the type "remote".
	Path string `yaml:"path"`
	Cert string `yaml:"cert"`
}

// typeSetting is a block of which only the type matters.
type typeSetting struct {
	Type string `yaml:"type"`
}

// UnmarshalYAML accepts a block, or only its path.
func (s *registrySettings) UnmarshalYAML(n *yaml.Node) error {
	type plain registrySettings
	return decodeBlock(n, &s.Path, (*plain)(s))
}

// UnmarshalYAML accepts a block, or only its type.
func (s *storeSettings) UnmarshalYAML(n *yaml.Node) error {
	type plain storeSettings
	return decodeBlock(n, &s.Type, (*plain)(s))
}

// UnmarshalYAML accepts a block, or only its type.
func (s *typeSetting) UnmarshalYAML(n *yaml.Node) error {
	type plain typeSetting
	return decodeBlock(n, &s.Type, (*plain)(s))
}

func decodeBlock(n *yaml.Node, short *string, block any) error {
	if n.Kind == yaml.ScalarNode {
		return n.Decode(short)
	}
	return n.Decode(block)
}

var (
	variable    = regexp.MustCompile(`\$(\w+|\{[^}]*\})`) // as in Python's os.path.expandvars
	unexpanded  = regexp.MustCompile(`\$\{([A-Za-z_]\w*)\}`)
	yamlLine    = regexp.MustCompile(`line \d+`)
	projectName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_-]{0,127}$`)
)

// readSettings reads a feature_store.yaml, or the one in a directory. Its errors never quote the file.
func readSettings(path string) (*settings, error) {
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		path = filepath.Join(path, "feature_store.yaml")
	}
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	s := &settings{KeyVersion: 3, dir: filepath.Dir(path)}
	if s.text, err = expand(string(raw)); err != nil {
		return nil, err
	}
	if err := smallyaml.Unmarshal([]byte(s.text), s); err != nil {
		return nil, fmt.Errorf("invalid YAML, or a value of the wrong type, at %s",
			cmp.Or(yamlLine.FindString(err.Error()), "line 1"))
	}
	s.Registry.Type = cmp.Or(s.Registry.Type, "file")
	s.Registry.Path = cmp.Or(s.Registry.ReadPath, s.Registry.Path)
	s.Online.Type = cmp.Or(s.Online.Type, "sqlite")

	// Other variables, such as the password of the offline store, need not be set for a gateway.
	if name := unexpanded.FindStringSubmatch(fmt.Sprint(s.Project, s.Registry, s.Online)); name != nil {
		return nil, fmt.Errorf("the environment has neither %s nor %[1]s_FILE", name[1])
	}
	switch {
	case !projectName.MatchString(s.Project):
		return nil, errors.New("project: expected a name of letters, digits, - and _")
	case s.Registry.Path == "":
		return nil, errors.New("registry: expected a path")
	case s.KeyVersion < 0 || s.KeyVersion > 3:
		return nil, fmt.Errorf("entity_key_serialization_version %d is not supported: use 3", s.KeyVersion)
	}
	return s, nil
}

// expand replaces $NAME and ${NAME} with environment variables, as Feast does. If NAME is not set, but NAME_FILE is,
// the value comes from that file. Other references remain.
func expand(text string) (expanded string, err error) {
	expanded = variable.ReplaceAllStringFunc(text, func(reference string) string {
		name := strings.Trim(reference, "${}")
		if value, ok := os.LookupEnv(name); ok {
			return value
		}
		file := os.Getenv(name + "_FILE")
		if file == "" {
			return reference
		}
		value, readErr := os.ReadFile(file)
		if readErr != nil {
			err = errors.Join(err, fmt.Errorf("%s_FILE: %w", name, readErr))
		}
		return strings.TrimRight(string(value), "\r\n")
	})
	return expanded, err
}

// local returns the path of a file that the settings name, or "" for "".
func (s *settings) local(path string) string {
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(s.dir, path)
}
