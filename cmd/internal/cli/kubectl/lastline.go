package kubectl

import (
	"bytes"
	"io"
	"strings"
)

// lastLine passes text on, except for a last line that starts with prefix. It delays only what may
// become such a line, so that a prompt appears at once.
type lastLine struct {
	to     io.Writer
	prefix string

	held    string
	midLine bool // the start of the current line has been passed on
}

func (w *lastLine) Write(p []byte) (int, error) {
	for piece := range bytes.Lines(p) {
		if strings.HasSuffix(w.held, "\n") {
			w.release()
		}
		w.held += string(piece)
		if w.midLine || !strings.HasPrefix(w.held, w.prefix) && !strings.HasPrefix(w.prefix, w.held) {
			w.release()
		}
	}
	return len(p), nil
}

func (w *lastLine) release() {
	_, _ = io.WriteString(w.to, w.held) // a closed standard error must not end the command
	w.held, w.midLine = "", !strings.HasSuffix(w.held, "\n")
}

// finish returns the rest of the last line, if that has the prefix.
func (w *lastLine) finish() (rest string, found bool) {
	if rest, found = strings.CutPrefix(w.held, w.prefix); !found {
		w.release()
		return "", false
	}
	return strings.TrimSpace(rest), true
}
