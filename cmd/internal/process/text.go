package process

import (
	"io"
	"os"
	"strconv"
	"strings"
	"unicode"

	"golang.org/x/term"
)

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// Quote returns a name unchanged if it is a single printable word, otherwise quoted and escaped.
func Quote(name string) string {
	q := strconv.Quote(name)
	if q == `"`+name+`"` && !strings.ContainsFunc(name, unicode.IsSpace) {
		return name
	}
	return q
}

// JoinErrors formats errors on one line.
func JoinErrors(errs []error) string {
	var texts []string
	for _, err := range errs {
		texts = append(texts, err.Error())
	}
	return strings.Join(texts, "; ")
}
