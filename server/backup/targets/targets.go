// Package targets reads the files of a server's backup targets and policies. Policies and restores
// refer to a target by name, so its address, credentials and key never enter the replicated state.
package targets

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/text/yamlerr"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// defaultMinAge is the MinAge of a target that sets none.
const defaultMinAge = 7 * 24 * time.Hour

const maxFileSize = 256 << 10

// Target is a place for backups.
type Target struct {
	backup.Target
	// MinAge is the age below which retention deletes no backup, whatever a volume's policy says.
	MinAge time.Duration
	// ScrubInterval is the time in which all of each volume's newest backup is read. 0: never.
	ScrubInterval time.Duration
}

// Set holds targets by name.
type Set map[string]Target

// Read parses a targets file. It does not open the targets, or the files that they name.
func Read(path string) (Set, error) {
	content, err := text.ReadRegularFile(path, maxFileSize)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the backup targets: %w", block.ErrInvalid, err)
	}
	set, err := parse([]byte(content), filepath.Dir(path))
	if err != nil {
		return nil, fmt.Errorf("%w: backup targets in %s: %s", block.ErrInvalid, path, strings.Replace(err.Error(), block.ErrInvalid.Error()+": ", "", 1))
	}
	return set, nil
}

// Get returns the target of a name, or ErrNotFound.
func (s Set) Get(name string) (Target, error) {
	t, ok := s[name]
	switch {
	case ok:
		return t, nil
	case len(s) == 0:
		return t, fmt.Errorf("%w: there is no backup target %q: define it in a file, and start all servers with --backup-targets FILE", block.ErrNotFound, name)
	}
	return t, fmt.Errorf("%w: there is no backup target %q: add it to the servers' --backup-targets file, which has only %.200s",
		block.ErrNotFound, name, strings.Join(slices.Sorted(maps.Keys(s)), ", "))
}

// The parser's errors give lines and never values: they reach events and logs, and a value may
// be a secret that was pasted in the wrong place.

const settingNames = "url, endpoint, region, addressing, ca-file, credentials-file, key-file, min-age, scrub-interval and init"

// parse reads a targets file. Relative file names in it are relative to dir.
func parse(data []byte, dir string) (Set, error) {
	root, err := decode(data, "targets")
	if err != nil {
		return nil, err
	}
	set := Set{}
	return set, eachEntry(root, "the file", func(key, list *yaml.Node) error {
		if key.Value != "targets" {
			return errorAt(key, `the only top-level key is "targets": indent the targets below it`)
		}
		return eachEntry(list, `"targets"`, func(name, settings *yaml.Node) (err error) {
			if metapb.ValidateBackupTarget(name.Value) != nil {
				return errorAt(name, `a target's name has up to 32 lower-case letters, digits, "-", "_" and ".", starts with a letter or digit, and is not "any"`)
			}
			set[name.Value], err = parseTarget(name, settings, dir)
			return err
		})
	})
}

// decode returns the root of the only document of a file whose top-level key is key.
func decode(data []byte, key string) (*yaml.Node, error) {
	var root *yaml.Node
	for decoder := yaml.NewDecoder(bytes.NewReader(data)); ; {
		var document yaml.Node
		switch err := decoder.Decode(&document); {
		case errors.Is(err, io.EOF) && root == nil:
			return nil, fmt.Errorf(`the file is empty: it must begin with "%s:"`, key)
		case errors.Is(err, io.EOF):
			return root, nil
		case err != nil && strings.Contains(err.Error(), "anchor"): // the message quotes the value
			return nil, errors.New(`a value begins with "*" but names no anchor: put it in quotes`)
		case err != nil:
			line, message := yamlerr.Locate(data, err)
			return nil, fmt.Errorf("line %d: %s: the file must be YAML in UTF-8, indented with spaces", line, message)
		case len(document.Content) == 0 || isNull(document.Content[0]):
		case root != nil:
			return nil, errorAt(&document, "a second YAML document begins: list all %s in one", key)
		default:
			root = document.Content[0]
		}
	}
}

// eachEntry visits the entries of a mapping, which may be null, and refuses repeated keys.
func eachEntry(mapping *yaml.Node, what string, visit func(key, value *yaml.Node) error) error {
	if mapping.Kind != yaml.MappingNode && !isNull(mapping) {
		return errorAt(mapping, `%s must consist of "key: value" lines, with an ordinary space after each colon`, what)
	}
	lines := map[string]int{}
	for i := 0; i+1 < len(mapping.Content); i += 2 {
		key, value := mapping.Content[i], mapping.Content[i+1]
		if line, repeated := lines[key.Value]; repeated {
			return errorAt(key, "the key repeats that of line %d", line)
		}
		lines[key.Value] = key.Line
		if value.Kind == yaml.AliasNode {
			value = value.Alias
		}
		if err := visit(key, value); err != nil {
			return err
		}
	}
	return nil
}

func parseTarget(name, settings *yaml.Node, dir string) (Target, error) {
	t, what := Target{MinAge: defaultMinAge, ScrubInterval: backup.DefaultScrubInterval}, fmt.Sprintf("target %q", name.Value)
	if err := eachEntry(settings, what, t.set); err != nil {
		return t, err
	}
	for _, file := range []*string{&t.CAFile, &t.CredentialsFile, &t.KeyFile} {
		if *file != "" && !filepath.IsAbs(*file) {
			*file = filepath.Join(dir, *file)
		}
	}
	if !strings.Contains(t.URL, "://") && !filepath.IsAbs(t.URL) {
		return t, errorAt(name, "%s needs a url: s3://BUCKET/PREFIX, or the absolute path of a directory", what)
	}
	if err := t.Validate(); err != nil {
		return t, errorAt(name, "%s: %v", what, err)
	}
	return t, nil
}

var keySyntax = regexp.MustCompile(`^[A-Za-z_-]{1,24}$`)

func (t *Target) set(key, value *yaml.Node) error {
	text := map[string]*string{
		"url": &t.URL, "endpoint": &t.Endpoint, "region": &t.Region, "addressing": &t.Addressing,
		"ca-file": &t.CAFile, "credentials-file": &t.CredentialsFile, "key-file": &t.KeyFile,
	}[key.Value]
	duration := map[string]*time.Duration{"min-age": &t.MinAge, "scrub-interval": &t.ScrubInterval}[key.Value]
	switch {
	case text == nil && duration == nil && key.Value != "init":
		shown := ""
		if keySyntax.MatchString(key.Value) {
			shown = fmt.Sprintf(" %q", key.Value)
		}
		return errorAt(key, "unknown setting%s: a target has %s", shown, settingNames)
	case value.Kind != yaml.ScalarNode || isNull(value) || strings.TrimSpace(value.Value) == "": // an empty key-file must not mean no encryption
		return errorAt(key, "%s needs one value", key.Value)
	case text != nil:
		*text = strings.TrimSpace(value.Value)
	case key.Value == "init":
		var ok bool
		if t.Init, ok = units.ParseSwitch(value.Value); !ok {
			return errorAt(key, "init must be true or false")
		}
	default:
		var ok bool
		if *duration, ok = units.ParseDuration(value.Value); !ok {
			return errorAt(key, "%s must be a duration with a unit, such as 12h or 30d, or 0", key.Value)
		}
	}
	return nil
}

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Tag == "!!null" }

func errorAt(n *yaml.Node, format string, args ...any) error {
	return fmt.Errorf("line %d: %s", n.Line, fmt.Sprintf(format, args...))
}
