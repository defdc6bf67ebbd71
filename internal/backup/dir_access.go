package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"syscall"

	"github.com/gabion-storage/gabion/internal/atomicfile"
)

// The bits of an access's mode that a file and a directory get. Files are replaced, never changed.
const (
	fileBits = 0o640
	dirBits  = 0o770 | fs.ModeSetgid
)

// access is who may use the files of a repository, whichever user writes them.
type access struct {
	uid, gid int
	mode     fs.FileMode
}

// accessOf gives access to a directory's owner, and to its group if that may write to it and others
// may not. The usual mode 755 thus keeps the backups private, and so does a public 777.
func accessOf(dir fs.FileInfo) access {
	stat := dir.Sys().(*syscall.Stat_t)
	a := access{int(stat.Uid), int(stat.Gid), 0o700 | dir.Mode()&fs.ModeSetgid}
	if dir.Mode()&0o022 == 0o020 {
		a.mode |= 0o070
	}
	return a
}

// grant does what this user and the file system allow: only root can give a file away, and SMB
// shares and exFAT have fixed owners and modes.
func (a access) grant(f *os.File, bits fs.FileMode) {
	if f.Chown(-1, a.gid) != nil {
		bits &^= 0o070 // they would be for another group
	}
	_ = f.Chmod(a.mode & bits)
	_ = f.Chown(a.uid, -1)
}

// temporaryName returns a new name under which to prepare a file or a directory. Unlike that of
// atomicfile.Write, it lets Delete find what a crash has left of a backup.
func temporaryName(name string) string {
	return fmt.Sprintf("%s%s%d", name, temporaryMark, rand.Uint64())
}

// mkdir makes a directory in parent, unless it exists. It prepares it under another name, so that
// neither a race nor a crash shuts other users out.
func (a access) mkdir(parent *os.Root, name string) error {
	temporary := temporaryName(name)
	if err := parent.Mkdir(temporary, 0o700); err != nil {
		return err
	}
	a.grantDir(parent, temporary)
	if atomicfile.RenameNewIn(parent, temporary, name) == nil {
		return nil
	}
	_ = parent.Remove(temporary) // listings skip it
	// Some file systems cannot rename a directory.
	err := parent.Mkdir(name, 0o700)
	if err == nil {
		a.grantDir(parent, name)
	} else if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// grantDir leaves alone what a link in place of the directory leads to. The parent of a new
// repository holds other directories, and os.Root would follow a link to one of them.
func (a access) grantDir(parent *os.Root, name string) {
	f, err := parent.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return
	}
	defer f.Close()
	opened, err := f.Stat()
	if entry, entryErr := parent.Lstat(name); err == nil && entryErr == nil && os.SameFile(opened, entry) {
		a.grant(f, dirBits)
	}
}
