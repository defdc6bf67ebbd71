package peer

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// description is the user's account of a running system. bench/peers.md specifies the format.
type description struct {
	Name       string   `json:"name"`
	Version    string   `json:"version"`
	Replicas   int      `json:"replicas"`
	Durability string   `json:"durability"`
	TLS        *bool    `json:"tls"`
	Checksums  *bool    `json:"checksums"`
	Fio        template `json:"fio"`
	Env        []string `json:"env"`
	PIDs       []int    `json:"pids"`
	Devices    []string `json:"devices"`
	// WriteThrough is empty but not nil if every write is durable without further options.
	WriteThrough template `json:"write_through"`

	// Size is the size of the one existing volume. It is set if and only if Create is not.
	Size           int64    `json:"size"`
	Create         template `json:"create"`
	Delete         template `json:"delete"`
	Snapshot       template `json:"snapshot"`
	DeleteSnapshot template `json:"delete_snapshot"`
}

// template is a command or a list of fio options. Its elements may contain placeholders.
type template []string

// The placeholders.
const (
	volumeName   = "{volume}"
	volumeSize   = "{size}"
	snapshotName = "{snapshot}"
)

var (
	peerName = regexp.MustCompile(`^[a-z][a-z0-9-]{0,31}$`)
	// A dollar sign exempts ${NAME}, which fio and shells expand.
	placeholder = regexp.MustCompile(`\$?\{\w+\}`)
	fioOption   = regexp.MustCompile(`^\w+(=[^\x00\r\n]+)?$`)
	variable    = regexp.MustCompile(`^\w+=[^\x00]*$`)
)

func (t template) mentions(s string) bool {
	return slices.ContainsFunc(t, func(element string) bool { return strings.Contains(element, s) })
}

func (t template) expand(values map[string]string) []string {
	var expanded []string
	for _, element := range t {
		expanded = append(expanded, placeholder.ReplaceAllStringFunc(element, func(p string) string {
			if value, ok := values[p]; ok {
				return value
			}
			return p
		}))
	}
	return expanded
}

func parseDescription(text []byte) (description, error) {
	text = bytes.TrimPrefix(text, []byte("\ufeff"))
	if !utf8.Valid(text) || bytes.IndexByte(text, 0) >= 0 {
		return description{}, errors.New("the file is not UTF-8 text; save it as UTF-8")
	}
	d := description{Version: "unknown"}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&d); err != nil {
		return description{}, explainJSON(text, err)
	}
	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return description{}, errors.New("text follows the JSON object; a file describes one system")
	}
	return d, errors.Join(d.checkIdentity(), d.checkClient(), d.checkVolumes(), d.checkPlaceholders())
}

// explainJSON restates an error of the decoder in terms of the file.
func explainJSON(text []byte, err error) error {
	line := func(offset int64) int { return 1 + bytes.Count(text[:min(offset, int64(len(text)))], []byte("\n")) }
	if e, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Errorf("line %d is not valid JSON: %w", line(max(0, e.Offset-1)), err)
	}
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && e.Field != "" {
		field, _, _ := strings.Cut(e.Field, ".") // without the index of an element
		return fmt.Errorf("line %d: %q must be %s; found %s", line(e.Offset), field, fieldType(field), e.Value)
	} else if ok || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errors.New("the file must hold one complete JSON object")
	}
	return err
}

func fieldType(field string) string {
	switch strings.ToLower(field) {
	case "name", "version", "durability":
		return "a string"
	case "replicas", "size":
		return "an integer"
	case "tls", "checksums":
		return "true or false"
	case "pids":
		return "an array of integers"
	default:
		return "an array of strings"
	}
}

func (d description) checkIdentity() error {
	switch {
	case !peerName.MatchString(d.Name):
		return fmt.Errorf(`"name" is %q; use a lower-case letter and up to 31 more letters, digits or hyphens`, d.Name)
	case d.Replicas < 1:
		return errors.New(`"replicas" must say how many copies the system keeps: 1 or more`)
	case d.Durability == "":
		return errors.New(`"durability" must say when a write is on stable storage, such as "durable after a flush"`)
	}
	return nil
}

func (d description) checkClient() error {
	for _, option := range slices.Concat(d.Fio, d.WriteThrough) {
		if !fioOption.MatchString(option) {
			return fmt.Errorf(`%q is not a fio option; write each as name=value or name, without dashes`, option)
		}
	}
	if !d.Fio.mentions("ioengine=") {
		return errors.New(`"fio" must contain an ioengine option, such as "ioengine=libaio"`)
	}
	if j := slices.Concat(d.Fio, d.WriteThrough); j.mentions("exec_prerun=") || j.mentions("exec_postrun=") {
		return errors.New("the harness needs fio's exec_prerun and exec_postrun itself; remove them")
	}
	for _, v := range d.Env {
		if !variable.MatchString(v) {
			return fmt.Errorf(`"env" contains %q; write each variable as NAME=value`, v)
		}
	}
	for i, pid := range d.PIDs {
		if pid < 1 || slices.Contains(d.PIDs[:i], pid) {
			return fmt.Errorf(`"pids" contains %d; process ids must be positive and distinct`, pid)
		}
	}
	return nil
}

func (d description) checkVolumes() error {
	creates := len(d.Create) > 0
	switch {
	case creates != (len(d.Delete) > 0):
		return errors.New(`"create" and "delete" require each other`)
	case (len(d.Snapshot) > 0) != (len(d.DeleteSnapshot) > 0):
		return errors.New(`"snapshot" and "delete_snapshot" require each other`)
	case creates && d.Size != 0:
		return errors.New(`"size" describes an existing volume; remove it, or remove "create" and "delete"`)
	case !creates && d.Size < 1<<20:
		return errors.New(`give either "create" and "delete", or the "size" of an existing volume in bytes, at least 1048576`)
	case creates && !d.Fio.mentions(volumeName):
		return fmt.Errorf(`"fio" must contain %s, or fio would not use the volumes that "create" makes`, volumeName)
	}
	return nil
}

func (d description) checkPlaceholders() error {
	var ofVolume []string
	if len(d.Create) > 0 {
		ofVolume = []string{volumeName, volumeSize}
	}
	ofSnapshot := append([]string{snapshotName}, ofVolume...)
	fields := map[string]struct {
		template
		known []string
	}{
		"fio": {d.Fio, ofVolume}, "write_through": {d.WriteThrough, ofVolume}, "env": {d.Env, nil},
		"create": {d.Create, ofVolume}, "delete": {d.Delete, ofVolume},
		"snapshot": {d.Snapshot, ofSnapshot}, "delete_snapshot": {d.DeleteSnapshot, ofSnapshot},
	}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		field := fields[name]
		for _, p := range placeholder.FindAllString(strings.Join(field.template, " "), -1) {
			if p[0] != '$' && !slices.Contains(field.known, p) {
				return fmt.Errorf("%q contains %s, which has no value there; its placeholders are %v", name, p, field.known)
			}
		}
	}
	return nil
}
