package lab

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"
)

// Process is a program that is started again when it ends by itself, as a kubelet does with
// containers.
type Process struct {
	Name string
	line []string
	env  []string
	log  string // file

	stop    context.CancelFunc
	running sync.WaitGroup

	mu  sync.Mutex
	now *os.Process // nil: none runs
}

// restartPause is between the end of a program and its next start.
const restartPause = 200 * time.Millisecond

// newProcess configures a process whose output goes to a file in dir; Start runs it.
func newProcess(dir, name string, line ...string) *Process {
	return &Process{Name: name, line: line, log: filepath.Join(dir, name+".log")}
}

// Start runs the program until Stop. If it runs already, Start restarts it.
func (p *Process) Start() {
	p.Stop()
	ctx, cancel := context.WithCancel(context.Background())
	p.stop = cancel
	p.running.Go(func() {
		for ctx.Err() == nil {
			if err := p.run(ctx); ctx.Err() == nil {
				p.note("%s ended and is started again: %v", p.Name, err)
			}
			select {
			case <-ctx.Done():
			case <-time.After(restartPause):
			}
		}
	})
}

func (p *Process) run(ctx context.Context) error {
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	cmd := exec.CommandContext(ctx, p.line[0], p.line[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = append(os.Environ(), p.env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // nothing is left behind
	if err := cmd.Start(); err != nil {
		return err
	}
	p.runs(cmd.Process)
	defer p.runs(nil)
	return cmd.Wait()
}

func (p *Process) runs(now *os.Process) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.now = now
}

// Signal sends a signal to the program.
func (p *Process) Signal(s os.Signal) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.now == nil {
		return fmt.Errorf("%s does not run", p.Name)
	}
	return p.now.Signal(s)
}

func (p *Process) note(format string, args ...any) {
	if f, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600); err == nil {
		fmt.Fprintf(f, "=== "+format+"\n", args...)
		_ = f.Close()
	}
}

// Stop ends the program by SIGKILL and waits for its end. Start runs it again. Harmless if it was
// never started.
func (p *Process) Stop() {
	if p.stop != nil {
		p.stop()
		p.running.Wait()
	}
}

// Log is the program's output so far.
func (p *Process) Log() string {
	b, err := os.ReadFile(p.log)
	if err != nil {
		return err.Error()
	}
	return string(b)
}
