package child

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
)

// Call is a function that may block in the kernel, and that is too frequent or too urgent for a
// process of its own. After Isolate it runs in the worker, and otherwise in the calling goroutine.
type Call[Task, Result any] struct {
	Name      string
	Sentinels []error // as in Kind; a failure of the worker matches the first
	Func      func(context.Context, Task) (Result, error)
}

// handlers holds the worker's side of each call, by name. Only init functions change it.
var handlers = map[string]func(io.ReadWriter){}

// Register makes the call known to the worker. Call it from an init function.
func (c Call[Task, Result]) Register() { handlers[c.Name] = c.handle }

func (c Call[Task, Result]) handle(conn io.ReadWriter) {
	var task Task
	if json.NewDecoder(conn).Decode(&task) != nil {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		_, _ = io.Copy(io.Discard, conn)
		cancel()
	}()
	result, err := c.Func(ctx, task)
	_ = json.NewEncoder(conn).Encode(newAnswer(result, err, c.Sentinels)) // the caller may have left
	<-ctx.Done()
}

// Run calls the function, and waits for it.
func (c Call[Task, Result]) Run(task Task) (Result, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	return c.RunContext(ctx, task)
}

// RunContext is Run with a context, which the caller must eventually cancel. The function's context
// ends only then, so the function can keep a file open beyond its return.
func (c Call[Task, Result]) RunContext(ctx context.Context, task Task) (Result, error) {
	conn := isolated.Load().connect(c.Name)
	if conn == nil {
		return c.Func(ctx, task)
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	var a answer[Result]
	err := json.NewEncoder(conn).Encode(task)
	if err == nil {
		err = json.NewDecoder(conn).Decode(&a)
	}
	if err != nil {
		return a.Result, fmt.Errorf("%w: %s did not answer the call %q: %v", c.Sentinels[0], workerName, c.Name, err)
	}
	return a.Result, a.err(c.Sentinels)
}
