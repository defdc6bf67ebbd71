// Package yamlerr locates the errors of the YAML library in a user's file.
package yamlerr

import (
	"bytes"
	"errors"

	"go.yaml.in/yaml/v4"
)

// Locate returns the line that the user must correct, and the library's message without its
// position. The message can quote the file.
func Locate(file []byte, err error) (line int, message string) {
	failure, ok := errors.AsType[*yaml.LoadError](err)
	if !ok {
		return 1, err.Error()
	}
	lineAt := func(offset int) int { return 1 + bytes.Count(file[:min(offset, len(file))], []byte("\n")) }
	line = failure.Mark.Line
	switch {
	case failure.Stage == yaml.ReaderStage: // the reader counts bytes, not lines
		line = lineAt(failure.Mark.Index)
	case failure.ContextMsg == "while scanning a quoted scalar", failure.ContextMsg == "while scanning a simple key":
		line = failure.ContextMark.Line // a closing quote or a colon is missing where the token began
	}
	return min(max(line, 1), lineAt(len(file))), failure.Message
}
