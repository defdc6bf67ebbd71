package kube

import (
	"bytes"
	"fmt"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/text/yamlerr"
)

// parseKubeconfig decodes a kubeconfig. An error has a line number and a cause from a fixed list.
// The YAML library's messages are never passed on, because they can quote a token.
func parseKubeconfig(file []byte) (*kubeconfig, error) {
	file = []byte(text.Normalize(file))
	if len(bytes.TrimSpace(file)) == 0 {
		return nil, fmt.Errorf("%w: the file is empty", block.ErrInvalid)
	}
	var k kubeconfig
	if err := yaml.Unmarshal(file, &k); err != nil {
		line, cause := diagnose(file, err)
		return nil, fmt.Errorf("%w: not a kubeconfig file: line %d: %s", block.ErrInvalid, line, cause)
	}
	return &k, nil
}

// diagnose returns the line and the cause of an error of the YAML library.
func diagnose(file []byte, err error) (line int, cause string) {
	line, message := yamlerr.Locate(file, err)
	// Pasted text has faults that the parser notices only on a later line.
	for i, text := range bytes.SplitAfter(file, []byte("\n"))[:line] {
		text = bytes.TrimLeft(text, " -")
		switch starts := func(s string) bool { return bytes.HasPrefix(text, []byte(s)) }; {
		case starts("#"):
		case starts("```"):
			return i + 1, "a Markdown code fence: remove it"
		case starts("// "):
			return i + 1, "a comment must start with #"
		case starts("\u00a0"), bytes.Contains(text, []byte(":\u00a0")):
			return i + 1, "a non-breaking space: replace it with a plain space"
		case starts("\t") && i+1 == line && strings.Contains(message, "cannot start any token"):
			return line, tabIndent
		}
	}
	return line, causeOf(message)
}

const tabIndent = "a tab is used as indentation: indent with spaces"

// causeOf translates a message of the YAML library.
func causeOf(message string) string {
	for _, c := range []struct{ match, cause string }{
		{"already defined", "a key appears twice in the same block"},
		{"into bool", "expected true or false, without quotes"},
		{"into string", "expected a single value, not a list or a block"},
		{"into []", `expected a list whose items start with "- "`},
		{" into ", `expected "key: value" pairs`},
		{"tab character", tabIndent},
		{"cannot start any token", "a value starts with a reserved character: put it in quotes"},
		{"are not allowed in this context", "wrong indentation, a missing colon on the line before, or a value that needs quotes"},
		{"expected ':'", `expected "key: value": a colon or the space after it is missing, or a long value was wrapped`},
		{"expected key", "wrong indentation, or text after a closing quote"},
		{"expected '-'", "wrong indentation in a list"},
		{"expected ','", "a comma or a closing bracket is missing"},
		{"expected node content", "a value or a closing bracket is missing"},
		{"unexpected end of stream", "a quote is not closed"},
		{"preceding whitespace", "a comment needs a space before #"},
		{"escape", "invalid backslash escape: use single quotes"},
		{"hexadecimal", "invalid backslash escape: use single quotes"},
		{"anchor", "a value that starts with * is not a valid alias: put it in quotes"},
		{"control characters", "the line contains a control character"},
		{"UTF-", "invalid text encoding: save the file as UTF-8"},
	} {
		if strings.Contains(message, c.match) {
			return c.cause
		}
	}
	return "invalid YAML syntax"
}
