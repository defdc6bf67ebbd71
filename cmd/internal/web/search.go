package web

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	pageSize    = 50
	maxSearch   = 256 // characters
	minIDPrefix = 8   // a shorter word, such as "db", would match ids by chance
)

// search is the parameters q and page of a list.
type search struct {
	words []string // in lower case
	page  int      // from 1
}

func parseSearch(query url.Values) (search, error) {
	text := query.Get("q")
	if utf8.RuneCountInString(text) > maxSearch {
		return search{}, fmt.Errorf("%w: a search has at most %d characters", block.ErrInvalid, maxSearch)
	}
	page, err := strconv.Atoi(cmp.Or(query.Get("page"), "1"))
	if err != nil || page < 1 {
		return search{}, fmt.Errorf("%w: page %.20q: want a number from 1", block.ErrInvalid, query.Get("page"))
	}
	return search{strings.Fields(strings.ToLower(text)), page}, nil
}

// searchable returns the text in which matches looks for words.
func searchable(fields ...string) string { return strings.ToLower(strings.Join(fields, "\n")) }

// matches reports whether each word occurs in text or begins the id.
func (s search) matches(text, id string) bool {
	for _, word := range s.words {
		if !strings.Contains(text, word) && (len(word) < minIDPrefix || !strings.HasPrefix(id, word)) {
			return false
		}
	}
	return true
}

// pageView is one page of a list.
type pageView[T any] struct {
	Rows    []T `json:"rows"`
	Page    int `json:"page"`
	Offset  int `json:"offset"`  // of the first row
	Matches int `json:"matches"` // on all pages
}

// find returns a page of the rows that match, or the last page if the list has shrunk. It holds only
// one page of rows at a time.
func find[T any](all []T, page int, match func(T) bool) pageView[T] {
	out := pageView[T]{Rows: make([]T, 0, pageSize), Page: 1}
	for _, row := range all {
		if !match(row) {
			continue
		}
		if len(out.Rows) == pageSize && out.Page < page {
			out.Rows, out.Page, out.Offset = out.Rows[:0], out.Page+1, out.Matches
		}
		if out.Matches++; len(out.Rows) < pageSize {
			out.Rows = append(out.Rows, row)
		}
	}
	return out
}

// searched answers requests for a page of a cached list. key returns a row's searchable text and id.
func searched[T any](list *cache[[]T], key func(T) (text, id string)) http.HandlerFunc {
	return endpoint(func(r *http.Request) (reading[pageView[T]], error) {
		q, err := parseSearch(r.URL.Query())
		if err != nil {
			return reading[pageView[T]]{}, err
		}
		return derive(list.get(), func(all []T) pageView[T] {
			return find(all, q.page, func(row T) bool { return q.matches(key(row)) })
		}), nil
	})
}
