package web

import (
	"fmt"
	"strings"
	"time"
)

// viewAll converts a list. The result is never nil, so an empty list is [] in JSON.
func viewAll[M, V any](view func(M) V, messages []M) []V {
	views := make([]V, 0, len(messages))
	for _, m := range messages {
		views = append(views, view(m))
	}
	return views
}

// head returns at most the first n elements.
func head[T any](list []T, n int) []T { return list[:min(n, len(list))] }

// word returns the name of an enumerated value, as the page shows it.
func word(value fmt.Stringer) string {
	if name := value.String(); !strings.HasSuffix(name, "_UNSPECIFIED") {
		return strings.ToLower(name)
	}
	return "unknown"
}

// instant converts a time of the API, in which 0 means none.
func instant(nanoseconds int64) (t time.Time) {
	if nanoseconds != 0 {
		t = time.Unix(0, nanoseconds).UTC()
	}
	return t
}
