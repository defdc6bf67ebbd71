// Package s3test runs a real S3 server, MinIO, on loopback for tests. Name those tests TestS3*:
// `make s3` provides the server and runs them.
package s3test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Variable is the environment variable that names the MinIO binary.
const Variable = "GABION_S3_SERVER"

const startTimeout = 2 * time.Minute

// Server is a running S3 server with one empty bucket.
type Server struct {
	Endpoint             string // http://127.0.0.1:PORT
	Bucket               string
	AccessKey, SecretKey string
	CredentialsFile      string        // holds the two keys
	Client               *minio.Client // for looking at objects, and damaging them
	Stop                 func()
}

// Start starts a server that stops with the test. It skips the test if Variable is not set.
func Start(t testing.TB) *Server {
	t.Helper()
	if os.Getenv(Variable) == "" {
		t.Skipf("%s does not name a MinIO binary; `make s3` runs this test", Variable)
	}
	s, err := Launch(t.TempDir())
	testkit.Check(t, err)
	t.Cleanup(s.Stop)
	return s
}

// Launch starts the server that Variable names, with its files in a directory. The caller stops the server.
func Launch(dir string) (*Server, error) {
	s := &Server{Bucket: "backups", AccessKey: "gabion", SecretKey: rand.Text(), CredentialsFile: filepath.Join(dir, "credentials")}
	text := fmt.Sprintf("[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", s.AccessKey, s.SecretKey)
	err := os.WriteFile(s.CredentialsFile, []byte(text), 0o600)
	if err != nil {
		return nil, err
	}
	for range 3 { // another process may take the port first
		if err = s.start(os.Getenv(Variable), dir); err == nil {
			return s, nil
		}
	}
	return nil, fmt.Errorf("starting the S3 server that %s names: %w", Variable, err)
}

func (s *Server) start(binary, dir string) error {
	ports, err := daemon.FreePorts(1)
	if err != nil {
		return err
	}
	address := fmt.Sprint("127.0.0.1:", ports[0])
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(binary, "server", "--quiet", "--address", address, filepath.Join(dir, "data"))
	cmd.Env = []string{
		"HOME=" + dir, "MINIO_ROOT_USER=" + s.AccessKey, "MINIO_ROOT_PASSWORD=" + s.SecretKey,
		"MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", "MINIO_BROWSER=off",
		"MINIO_CI_CD=on", // accepts a directory on the root file system, and uses less memory
	}
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return err
	}
	running, exited := context.WithCancel(context.Background())
	go func() {
		defer exited()
		_ = cmd.Wait() // it is killed, or its log says why it ended
	}()
	s.Stop = func() {
		_ = cmd.Process.Kill() // fails only if it has exited
		<-running.Done()
	}
	if err := s.makeBucket(running, address); err != nil {
		s.Stop()
		output, readErr := os.ReadFile(log.Name())
		return errors.Join(fmt.Errorf("%w\n%s", err, output), readErr)
	}
	return nil
}

// makeBucket tries until the server is ready.
func (s *Server) makeBucket(ctx context.Context, address string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	s.Endpoint = "http://" + address
	s.Client, err = minio.New(address, &minio.Options{
		Creds: credentials.NewStaticV4(s.AccessKey, s.SecretKey, ""), Region: "us-east-1", MaxRetries: 1,
	})
	if err != nil {
		return err
	}
	for {
		if err = s.Client.MakeBucket(ctx, s.Bucket, minio.MakeBucketOptions{}); err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(50 * time.Millisecond):
		}
	}
}
