package process

import (
	"io"
	"os"
	"strconv"
	"strings"
	"unicode"

	"golang.org/x/term"
)

// IsTerminal reports whether a person reads w.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// Quote is a volume's name as it is, if it is one word that a terminal shows
// as it is, and else between quotes, with what cannot be seen written out.
func Quote(name string) string {
	q := strconv.Quote(name)
	if q == `"`+name+`"` && !strings.ContainsFunc(name, unicode.IsSpace) {
		return name
	}
	return q
}

// JoinErrors is errors on one line.
func JoinErrors(errs []error) string {
	var texts []string
	for _, err := range errs {
		texts = append(texts, err.Error())
	}
	return strings.Join(texts, "; ")
}
