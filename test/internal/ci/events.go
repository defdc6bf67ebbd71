package main

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

const module = "github.com/gabion-storage/gabion"

// event is a line of the output of `go test -json`.
type event struct{ Action, Package, Test, Output string }

// recordOmitted tells make skips which tests the run left out on purpose.
func recordOmitted(results string, tests []test) error {
	var events []byte
	for _, t := range tests {
		events = fmt.Appendf(events, `{"Action":"omit","Package":%q,"Test":%q}`+"\n", t.dir, t.name)
	}
	return os.WriteFile(filepath.Join(results, "omitted.json"), events, 0o644)
}

// readEvents passes each event of a test to visit, one file of results after the other.
func readEvents(results fs.FS, visit func(test, event)) error {
	files, err := fs.ReadDir(results, ".")
	if err != nil {
		return err
	}
	for _, file := range files {
		events, err := fs.ReadFile(results, file.Name())
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(events)) {
			var e event
			if err := json.Unmarshal([]byte(line), &e); err != nil {
				return fmt.Errorf("%s: %w", file.Name(), err)
			}
			if e.Test != "" {
				visit(test{strings.TrimPrefix(e.Package, module+"/"), e.Test}, e)
			}
		}
	}
	return nil
}
