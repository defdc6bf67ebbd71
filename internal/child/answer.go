package child

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/text"
)

// answer is the outcome of a task, as it crosses from one process to another.
type answer[Result any] struct {
	Result  Result
	Error   string // empty on success
	Matches []int  // the indexes of the sentinels that the error matches
}

func newAnswer[Result any](result Result, err error, sentinels []error) answer[Result] {
	a := answer[Result]{Result: result}
	if err != nil {
		a.Error = err.Error()
	}
	for i, s := range sentinels {
		if errors.Is(err, s) {
			a.Matches = append(a.Matches, i)
		}
	}
	return a
}

func (a answer[Result]) err(sentinels []error) error {
	if a.Error == "" {
		return nil
	}
	if len(a.Matches) == 0 {
		return text.Error(sentinels[0], a.Error)
	}
	var matched []error
	for _, i := range a.Matches {
		matched = append(matched, sentinels[i])
	}
	return text.Error(errors.Join(matched...), a.Error)
}
