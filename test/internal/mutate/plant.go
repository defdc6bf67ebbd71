package main

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/token"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// A mutant is one planted bug.
type mutant struct {
	id             string // "directory:number", so a package's source does not depend on other packages
	file, function string
	line           int
	name           string // "function: change: code", unique in the file and independent of line numbers
}

// A planter rewrites a file so that it contains all its mutants, each behind a call of _mutant(number).
// The tests then need only one build. It only inserts text, so every variable and import stays used.
type planter struct {
	*program
	mutants []mutant // of the package's files so far

	file     *token.File
	source   string
	function string
	inserts  []insert
	names    map[string]int
	forced   map[ast.Expr]bool
	textEnd  token.Pos // the end of the latest expression that makes text
}

type insert struct {
	offset, order int
	text          string
}

// plantRules plants the mutants of all rules at once, so that the rules share their test binaries. It
// returns the source of each file that it changes or adds.
func plantRules(in *program, rules []rule) (mutants []mutant, sources map[string]string) {
	sources = map[string]string{}
	packages := map[string]planter{}
	for _, path := range slices.Sorted(maps.Keys(in.files)) {
		if !slices.ContainsFunc(rules, func(r rule) bool { return r.lists(path) }) {
			continue
		}
		dir, file := filepath.Dir(path), in.files[path]
		p := planter{program: in, mutants: packages[dir].mutants}
		sources[path] = p.plant(file, func(function string) bool {
			return slices.ContainsFunc(rules, func(r rule) bool { return r.covers(path, function) })
		})
		sources[filepath.Join(dir, "mutant_switch.go")] = fmt.Sprintf(switchSource, file.tree.Name, dir, len(p.mutants))
		mutants, packages[dir] = append(mutants, p.mutants[len(packages[dir].mutants):]...), p
	}
	return mutants, sources
}

// plant returns the source with mutants in the functions that choose accepts.
func (p *planter) plant(file sourceFile, choose func(function string) bool) string {
	source, tree := file.text, file.tree
	p.file, p.source = p.positions.File(tree.Pos()), source
	p.names, p.forced = map[string]int{}, map[ast.Expr]bool{}
	for _, d := range tree.Decls {
		if f, ok := d.(*ast.FuncDecl); ok && f.Body != nil && choose(f.Name.Name) {
			p.function = f.Name.Name
			p.body(f.Type, f.Body)
		}
	}
	slices.SortFunc(p.inserts, func(a, b insert) int { return cmp.Or(a.offset-b.offset, a.order-b.order) })
	var out strings.Builder
	done := 0
	for _, in := range p.inserts {
		out.WriteString(source[done:in.offset] + in.text)
		done = in.offset
	}
	return out.String() + source[done:]
}

func (p *planter) text(n ast.Node) string {
	return p.source[p.file.Offset(n.Pos()):p.file.Offset(n.End())]
}

// wrap surrounds a node with text. Later calls nest inside earlier ones.
func (p *planter) wrap(n ast.Node, before, after string) {
	order := len(p.inserts) + 1
	p.inserts = append(p.inserts, insert{p.file.Offset(n.Pos()), order, before}, insert{p.file.Offset(n.End()), -order, after})
}

// add records a mutant, and returns the expression that is true while it is active.
func (p *planter) add(change string, n ast.Node) string {
	const width = 80
	code := []rune(strings.Join(strings.Fields(p.text(n)), " "))
	if len(code) > width {
		code = append(code[:width], '…')
	}
	name := fmt.Sprintf("%s: %s: %s", p.function, change, string(code))
	if p.names[name]++; p.names[name] > 1 {
		name += fmt.Sprintf(" #%d", p.names[name])
	}
	id := fmt.Sprintf("%s:%d", filepath.Dir(p.file.Name()), len(p.mutants))
	p.mutants = append(p.mutants, mutant{id, p.file.Name(), p.function, p.file.Line(n.Pos()), name})
	return fmt.Sprintf("_mutant(%d)", len(p.mutants)-1)
}

func (p *planter) body(signature *ast.FuncType, body *ast.BlockStmt) {
	var results []string
	if signature.Results != nil {
		for _, f := range signature.Results.List {
			results = append(results, slices.Repeat([]string{p.text(f.Type)}, max(1, len(f.Names)))...)
		}
		p.wrap(body, "{", `; panic("the mutant has no result") }`)
	}
	ast.Inspect(body, func(n ast.Node) bool {
		if s, ok := n.(ast.Stmt); ok && p.exempt(s) {
			return false
		}
		switch n := n.(type) {
		case *ast.FuncLit:
			p.body(n.Type, n.Body)
			return false
		case *ast.GenDecl:
			return n.Tok == token.VAR
		case *ast.BlockStmt:
			p.statements(n.List)
		case *ast.CaseClause:
			p.statements(n.Body)
		case *ast.CommClause:
			p.statements(n.Body)
		case *ast.IfStmt:
			if p.exemptBody(n) {
				return false
			}
			p.force(n.Cond, true, false)
		case *ast.ForStmt:
			p.force(n.Cond, false)
		case *ast.SwitchStmt:
			p.cases(n)
		case *ast.ReturnStmt:
			p.results(n, results)
		case ast.Expr:
			p.expression(n)
			p.values(n)
		}
		return true
	})
}

var exemptCall = regexp.MustCompile(`^(defer )?(panic\(|cancel\(\)|[\w.]+\.R?(Lock|Unlock)\(\)|[\w.()]*(?i:log|logger)(\(\))?\.(Debug|Info|Warn|Error)\()`)

// exempt reports whether a statement only logs, locks, panics or releases a context.
func (p *planter) exempt(s ast.Stmt) bool {
	switch s := s.(type) {
	case *ast.ExprStmt, *ast.DeferStmt:
		return exemptCall.MatchString(p.text(s))
	case *ast.IfStmt:
		return s.Init == nil && p.exemptBody(s)
	}
	return false
}

func (p *planter) exemptBody(s *ast.IfStmt) bool {
	return s.Else == nil && len(s.Body.List) == 1 && p.exempt(s.Body.List[0])
}

func (p *planter) remove(s ast.Stmt, named ast.Node) {
	p.wrap(s, "if !"+p.add("remove", named)+" { ", " }")
}

// dropError replaces an expression of type error by nil, without evaluating it.
func (p *planter) dropError(e ast.Expr) {
	p.wrap(e, "func() error { if "+p.add("nil", e)+" { return nil }; return ", " }()")
}

func (p *planter) statements(list []ast.Stmt) {
	for _, s := range list {
		if p.exempt(s) {
			continue
		}
		switch s := s.(type) {
		case *ast.ExprStmt, *ast.IncDecStmt, *ast.SendStmt, *ast.DeferStmt, *ast.GoStmt:
			p.remove(s, s)
		case *ast.AssignStmt:
			if s.Tok != token.DEFINE {
				p.remove(s, s)
			} else if len(s.Lhs) == 1 && p.text(s.Lhs[0]) == "err" {
				p.dropError(s.Rhs[0])
			}
		case *ast.IfStmt:
			if s.Init != nil && (p.text(s.Cond) == "err != nil" || p.exemptBody(s)) {
				p.remove(s, s.Init)
			}
		case *ast.BranchStmt:
			if s.Tok != token.FALLTHROUGH && len(list) > 1 { // otherwise its condition's mutant is the same
				p.remove(s, s)
			}
		}
	}
}

func (p *planter) cases(s *ast.SwitchStmt) {
	for _, c := range s.Body.List {
		c := c.(*ast.CaseClause)
		for _, e := range c.List {
			if s.Tag == nil {
				p.force(e, true, false)
			} else if len(c.Body) > 0 {
				text := fmt.Sprintf(" if %s && (%s) == (%s) { break };", p.add("skip case", e), p.text(s.Tag), p.text(e))
				p.inserts = append(p.inserts, insert{p.file.Offset(c.Colon) + 1, len(p.inserts), text})
			}
		}
	}
}

func (p *planter) results(r *ast.ReturnStmt, types []string) {
	if len(r.Results) != len(types) {
		return
	}
	for i, e := range r.Results {
		if types[i] == "bool" {
			p.force(e, true, false)
		} else if types[i] == "error" && p.text(e) != "nil" {
			p.dropError(e)
		}
	}
}

// force adds mutants that replace a condition by constants. Only the first call for it counts.
func (p *planter) force(e ast.Expr, values ...bool) {
	if e = ast.Unparen(e); e == nil || p.forced[e] {
		return
	}
	p.forced[e] = true
	b, _ := e.(*ast.BinaryExpr)
	for _, value := range values {
		switch {
		case p.text(e) == fmt.Sprint(value):
		case b != nil && (b.Op == token.LAND && value || b.Op == token.LOR && !value):
			// The removal of a single term is harder to detect.
		case value:
			p.wrap(e, "("+p.add("true", e)+" || (", "))")
		default:
			p.wrap(e, "(!"+p.add("false", e)+" && (", "))")
		}
	}
}

func (p *planter) expression(e ast.Expr) {
	switch e := e.(type) {
	case *ast.KeyValueExpr:
		if p.isBoolLiteral(e.Value) {
			p.force(e.Value, true, false)
		}
	case *ast.BinaryExpr:
		switch e.Op {
		case token.LAND, token.LOR:
			p.force(e, true, false)
			p.force(e.X, e.Op == token.LAND)
			p.force(e.Y, e.Op == token.LAND)
		case token.EQL, token.NEQ:
			p.force(e, true, false)
		case token.LSS, token.LEQ, token.GTR, token.GEQ:
			p.force(e, true, false)
			other := map[token.Token]string{token.LSS: "<=", token.LEQ: "<", token.GTR: ">=", token.GEQ: ">"}[e.Op]
			on := p.add("use "+other, e)
			p.wrap(e, fmt.Sprintf("(%s && %s %s %s || !%[1]s && ", on, p.text(e.X), other, p.text(e.Y)), ")")
		}
	}
}

func (p *planter) isBoolLiteral(e ast.Expr) bool { return p.text(e) == "true" || p.text(e) == "false" }

// switchSource is added to each mutated package, with its name, its directory and the number of mutants.
// GABION_MUTANT activates one mutant. If GABION_MUTANTS_REACHED names a file, the process appends
// the id of each mutant whose code it reaches.
const switchSource = `package %s

import (
	_os "os"
	_strconv "strconv"
	_strings "strings"
	_atomic "sync/atomic"
)

const _mutantPrefix = "%s:"

var (
	_mutantNumber, _mutantChosen = _strings.CutPrefix(_os.Getenv("GABION_MUTANT"), _mutantPrefix)
	_mutantActive, _             = _strconv.Atoi(_mutantNumber)
	_mutantTrace, _              = _os.OpenFile(_os.Getenv("GABION_MUTANTS_REACHED"), _os.O_WRONLY|_os.O_APPEND, 0)
	_mutantReached               [%d]_atomic.Bool
)

func _mutant(number int) bool {
	if _mutantTrace != nil && !_mutantReached[number].Swap(true) {
		_mutantTrace.WriteString(_mutantPrefix + _strconv.Itoa(number) + "\n")
	}
	return _mutantChosen && number == _mutantActive
}

func _mutantPick[T any](active bool, mutated, original T) T {
	if active {
		return mutated
	}
	return original
}

func _mutantZero[T any](active bool, original T) T {
	var zero T
	return _mutantPick(active, zero, original)
}
`
