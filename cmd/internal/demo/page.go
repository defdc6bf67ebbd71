package demo

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// page is the `gabion ui` that --keep leaves running.
type page struct {
	pid int
	url string
}

// servePage starts `gabion ui`, and waits for it to print its address.
func (t *tour) servePage(ctx context.Context) (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	log, err := os.Create(filepath.Join(filepath.Dir(t.cluster[0].dir), "ui.log"))
	if err != nil {
		return "", err
	}
	defer log.Close()
	// The empty flags override environment variables, which describe another cluster.
	cmd := exec.Command(self, "ui", "--server", t.servers, "--listen=127.0.0.1:0", "--credentials=", "--target=")
	cmd.Stderr, cmd.SysProcAttr = log, &syscall.SysProcAttr{Setpgid: true}
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	spare := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil || !spare() {
		ended := cmd.Wait()
		said, _ := os.ReadFile(log.Name())
		return "", fmt.Errorf("%w: gabion ui did not start (%v): %s", block.ErrUnavailable, ended, said)
	}
	t.page = page{cmd.Process.Pid, strings.TrimSpace(line)}
	return "a read-only web page", nil
}
