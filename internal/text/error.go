package text

// Error returns an error that wraps a sentinel without repeating its text.
func Error(sentinel error, message string) error { return &reworded{sentinel, message} }

type reworded struct {
	sentinel error
	message  string
}

func (e *reworded) Error() string { return e.message }
func (e *reworded) Unwrap() error { return e.sentinel }
