package lab

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// The PostgreSQL of the guests' Debian release. Only scenarios that set Scenario.Database have the
// image.
const (
	PostgreSQLVersion = "15"
	PostgreSQLImage   = "/gabion/bin/postgresql.img"
)

const (
	postgresqlRoot   = "/run/postgresql-image"
	postgresqlSocket = "@postgresql" // abstract, so a killed server leaves no file
	postgresqlUser   = 65534         // nobody
)

// postgresqlSettings are added to the defaults, under which a commit is durable before the server
// acknowledges it.
var postgresqlSettings = []string{
	"listen_addresses=", "unix_socket_directories=" + postgresqlSocket, "jit=off",
	// The scenario decides when checkpoints happen, and with that which log recovery must replay.
	"checkpoint_timeout=1d",
	// These save the emulator work.
	"shared_buffers=32MB", "autovacuum=off", "wal_level=minimal", "max_wal_senders=0", "recovery_init_sync_method=syncfs",
}

// Database is a PostgreSQL data directory, with or without a running server. One server runs at a
// time.
type Database struct {
	t    *T
	name string
	dir  string
	proc *Process // the parent of the postmaster
}

// InstallPostgreSQL makes the programs available until the scenario ends.
func (t *T) InstallPostgreSQL() {
	t.Check(os.MkdirAll(postgresqlRoot, 0o755), "the mount point of PostgreSQL")
	t.Sh("mount", "-t", "ext4", "-o", "loop,ro", PostgreSQLImage, postgresqlRoot)
	t.Cleanup(func() { t.Sh("umount", postgresqlRoot) })
}

// Database describes the database on a mounted file system; nothing is run yet. Its server starts
// once, and logs under the name, which must be unique in the scenario.
func (t *T) Database(name, mount string) *Database {
	return &Database{t: t, name: name, dir: filepath.Join(mount, "pgdata")}
}

// postgresql returns the command line of one of PostgreSQL's programs. They refuse to run as root,
// but need root's group to pass through the kubelet's directories.
func postgresql(program string, args ...string) []string {
	return append([]string{
		"setpriv", "--reuid", strconv.Itoa(postgresqlUser), "--regid", "0", "--clear-groups", "--pdeathsig", "keep",
		"env", "LD_LIBRARY_PATH=" + postgresqlRoot + "/usr/lib/x86_64-linux-gnu",
		"LC_ALL=C", "TZ=UTC", "PGHOST=" + postgresqlSocket, "PGUSER=postgres", "PGDATABASE=postgres",
		filepath.Join(postgresqlRoot, "usr/lib/postgresql", PostgreSQLVersion, "bin", program),
	}, args...)
}

// run runs one of PostgreSQL's programs and returns what it printed; a failure ends the scenario.
func (d *Database) run(program string, args ...string) string {
	began := time.Now()
	command := postgresql(program, args...)
	out, err := d.t.Try(command[0], command[1:]...)
	if err != nil {
		d.t.Fatalf("%s on %s: %.2000v", program, d.name, err)
	}
	d.t.Logf("%s on %s: %.2f s", program, d.name, time.Since(began).Seconds())
	return strings.TrimSpace(out)
}

// Init creates a durable, empty database with data checksums.
func (d *Database) Init() {
	d.t.Check(os.Mkdir(d.dir, 0o700), "the data directory")
	d.t.Check(os.Chown(d.dir, postgresqlUser, 0), "the data directory")
	// One syncfs replaces a flush for each of a thousand files.
	d.run("initdb", "--data-checksums", "--wal-segsize=1", "--no-sync", "--auth=trust", "--username=postgres", d.dir)
	d.t.Sh("sync", "--file-system", d.dir)
}

// UseLog makes a stopped database keep its log on another mounted file system. The log of a new
// database moves there.
func (d *Database) UseLog(mount string) {
	link, log := filepath.Join(d.dir, "pg_wal"), filepath.Join(mount, "pg_wal")
	if !Exists(log) {
		d.t.Sh("mv", link, log)
	}
	d.t.Sh("ln", "-sfn", log, link)
}

// Start runs the server and waits until it accepts connections. As in a container, it has its own
// PID and IPC namespaces, so no backend and no shared memory outlives the postmaster.
func (d *Database) Start() {
	args := []string{"-D", d.dir}
	for _, setting := range postgresqlSettings {
		args = append(args, "-c", setting)
	}
	d.proc = d.t.Start(Spec{
		Name: "postgres-" + d.name,
		Args: slices.Concat([]string{"unshare", "--ipc", "--pid", "--kill-child"}, postgresql("postgres", args...)),
	})
	d.t.Eventually(timeout, "PostgreSQL starts on "+d.name, func() bool {
		if !d.proc.Running() {
			d.t.Fatalf("PostgreSQL on %s ended: %v", d.name, d.proc.Err())
		}
		d.t.Pause(startPoll)
		return strings.Contains(d.proc.Log(), "ready to accept connections")
	})
}

// Recover is Start, but fails the scenario unless the server replays its log after a crash.
func (d *Database) Recover() {
	d.Start()
	if !strings.Contains(d.proc.Log(), "redo done at") {
		d.t.Fatalf("PostgreSQL on %s started without crash recovery", d.name)
	}
}

// Kill ends all of the server's processes by SIGKILL.
func (d *Database) Kill() { d.end(syscall.SIGKILL) }

// end signals the postmaster and waits until all of the server's processes are gone. It fails the
// scenario if the server has logged a problem.
func (d *Database) end(s syscall.Signal) {
	postmaster, err := strconv.Atoi(ReadText(fmt.Sprintf("/proc/%[1]d/task/%[1]d/children", d.proc.PID())))
	d.t.Check(err, "finding the postmaster of %s", d.name)
	d.t.Check(syscall.Kill(postmaster, s), "signalling the postmaster of %s", d.name)
	d.t.Eventually(timeout, "PostgreSQL ends on "+d.name, func() bool { return !d.proc.Running() })
	for _, l := range lines(d.proc.Log()) {
		if strings.Contains(l, "WARNING:") || strings.Contains(l, "ERROR:") || strings.Contains(l, "PANIC:") {
			d.t.Errorf("PostgreSQL on %s: %s", d.name, l)
		}
	}
}

// Query runs SQL and returns its rows, one per line, with spaces between the columns.
func (d *Database) Query(sql string) string {
	return d.run("psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--field-separator= ", "--command", sql)
}

// CheckAndStop checks all tables and indexes with pg_amcheck, shuts the server down, and verifies
// the checksum of every page. Both programs exit with an error if they find damage.
func (d *Database) CheckAndStop() {
	d.run("pg_amcheck", "--install-missing", "--heapallindexed", "--parent-check")
	d.end(syscall.SIGINT)
	d.run("pg_checksums", "--check", d.dir)
}
