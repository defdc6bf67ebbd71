package main

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"strings"
)

const module = "github.com/gabion-storage/gabion"

// event is a line of the output of `go test -json`.
type event struct{ Action, Package, Test, Output string }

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
