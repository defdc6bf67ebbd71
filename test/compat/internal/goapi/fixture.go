package goapi

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"slices"
	"strings"
)

// fixture is generated code that uses every exported name of a released package.
type fixture struct {
	aliases aliases
	mayGrow func(types.Object) bool
	uses    []use
}

// use is one source file of a fixture.
type use struct {
	subject string // such as "Volume.Size"
	source  string
}

// declaration is an exported object as the fixture refers to it.
type declaration struct {
	types.Object
	ref    string // qualified; a generic one is instantiated with its own type parameters
	params string // those parameters with their constraints, in brackets
}

// literal is an argument of add that holds no names.
type literal string

func newFixture(p *types.Package, a aliases, mayGrow func(types.Object) bool) *fixture {
	f := &fixture{aliases: a, mayGrow: mayGrow}
	for _, name := range p.Scope().Names() {
		if !token.IsExported(name) {
			continue
		}
		d, t := declare(p.Scope().Lookup(name))
		switch o := d.Object.(type) {
		case *types.Const:
			f.add(d, "", "const c = %s; v := c; var _ *%s = &v", d.ref, types.Default(t))
			if kind := o.Val().Kind(); kind != constant.Float && kind != constant.Complex {
				// Another value makes the keys equal, which is a compile error.
				f.add(d, "", "_ = map[bool]int{false: 0, %s == %s: 1}", d.ref, literal(o.Val().ExactString()))
			}
		case *types.Var:
			f.add(d, "", "var _ *%s = &%s", t, d.ref)
		case *types.Func:
			f.add(d, "", "var _ %s = %s", t, d.ref)
		case *types.TypeName:
			f.addType(d, t)
		}
	}
	return f
}

// declare returns an object's declaration and the type of its reference.
func declare(o types.Object) (declaration, types.Type) {
	d := declaration{Object: o, ref: qualified(o)}
	generic, ok := o.Type().(interface{ TypeParams() *types.TypeParamList })
	if _, variable := o.(*types.Var); variable || !ok || generic.TypeParams().Len() == 0 {
		return d, o.Type()
	}
	var names, params []string
	var args []types.Type
	for p := range generic.TypeParams().TypeParams() {
		names, params, args = append(names, p.String()), append(params, p.String()+" "+p.Constraint().String()), append(args, p)
	}
	d.ref += "[" + strings.Join(names, ", ") + "]"
	d.params = "[" + strings.Join(params, ", ") + "]"
	t, _ := types.Instantiate(nil, o.Type(), args, false) // only validation can fail
	return d, t
}

func (f *fixture) addType(d declaration, t types.Type) {
	switch u := t.Underlying().(type) {
	case *types.Interface:
		if !u.IsMethodSet() { // a constraint has no values
			return
		}
		f.addImplementations(d, u)
	case *types.Struct:
		for field := range u.Fields() {
			if field.Exported() {
				f.add(d, field.Name(), "var v %s; _ = %[1]s{%s: v.%[2]s}", d.ref, field.Name())
			}
		}
		f.addFields(d, t, u, nil)
	default:
		f.add(d, "", "_ = (*%s)(new(%s))", u, d.ref)
	}
	if types.Comparable(t) {
		f.add(d, "", "var _ map[%s]bool", d.ref)
	}
	for _, receiver := range []types.Type{t, types.NewPointer(t)} {
		for method := range types.NewMethodSet(receiver).Methods() {
			if name := method.Obj().Name(); token.IsExported(name) {
				f.add(d, name, "_ = (%s).%s", receiver, name)
				f.add(d, name, "var v %s; var _ %s = v.%s", receiver, method.Type(), name)
			}
		}
	}
}

// addFields pins the types of the fields of s, and of the structs it embeds, that t exposes.
func (f *fixture) addFields(d declaration, t types.Type, s *types.Struct, enclosing []*types.Struct) {
	for field := range s.Fields() {
		if found, _, _ := types.LookupFieldOrMethod(t, true, nil, field.Name()); found == field {
			f.add(d, field.Name(), "var _ *%s = &new(%s).%s", field.Type(), d.ref, field.Name())
		}
		inner := field.Type().Underlying()
		if pointer, ok := inner.(*types.Pointer); ok {
			inner = pointer.Elem().Underlying()
		}
		if embedded, ok := inner.(*types.Struct); ok && field.Embedded() && !slices.Contains(enclosing, embedded) {
			f.addFields(d, t, embedded, append(enclosing, s))
		}
	}
}

// addImplementations requires that what implemented an interface still does: a user's type with
// exactly the released methods, and the package's own types.
func (f *fixture) addImplementations(d declaration, i *types.Interface) {
	var methods []string
	for m := range i.Methods() {
		if m.Exported() {
			methods = append(methods, m.Name()+strings.TrimPrefix(m.Type().String(), "func"))
		}
	}
	if len(methods) == i.NumMethods() && !f.mayGrow(d.Object) {
		f.add(d, "", "var v interface{%s}; var _ %s = v", strings.Join(methods, "; "), d.ref)
	}
	for _, name := range d.Pkg().Scope().Names() {
		other, t := declare(d.Pkg().Scope().Lookup(name))
		if _, ok := other.Object.(*types.TypeName); !ok || other.params != "" || types.IsInterface(t) {
			continue
		}
		for _, candidate := range []types.Type{t, types.NewPointer(t)} {
			if types.Implements(candidate, i) {
				f.add(d, "", "var v %s; var _ %s = v", candidate, d.ref)
			}
		}
	}
}

// add appends statements that use a declaration or one of its members, and imports the qualified
// names in args. It drops statements that a user could not write, because they name a private type.
func (f *fixture) add(d declaration, member, format string, args ...any) {
	var imports []string
	private := false
	localize := func(text string) string {
		return qualifiedName.ReplaceAllStringFunc(f.aliases.apply(text), func(name string) string {
			dot := strings.LastIndexByte(name, '.')
			private = private || isInternal(name[:dot]) || !token.IsExported(name[dot+1:])
			local := fmt.Sprint("p", len(imports))
			imports = append(imports, fmt.Sprintf("import %s %q\n", local, name[:dot]))
			return local + name[dot:]
		})
	}
	localized := slices.Clone(args)
	for i, arg := range args {
		if _, ok := arg.(literal); !ok {
			localized[i] = localize(fmt.Sprint(arg))
		}
	}
	body := "func _" + localize(d.params) + "() { " + fmt.Sprintf(format, localized...) + " }"
	if !private {
		f.uses = append(f.uses, use{strings.TrimSuffix(d.Name()+"."+member, "."), "package fixture\n" + strings.Join(imports, "") + body})
	}
}

// check type-checks the fixture and returns the first error of each subject.
func (f *fixture) check(imports importer) map[string]string {
	failures := map[string]string{}
	config := types.Config{Importer: imports}
	for _, u := range f.uses {
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, "", u.source, parser.SkipObjectResolution)
		if err == nil {
			_, err = config.Check("fixture", files, []*ast.File{file}, nil)
		}
		if err != nil && failures[u.subject] == "" {
			failures[u.subject] = fmt.Sprintf("%v, in %s", err, u.source[strings.LastIndexByte(u.source, '\n')+1:])
		}
	}
	return failures
}
