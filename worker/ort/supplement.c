//go:build cgo && unix

#include "supplement.h"

#include <dlfcn.h>
#include <locale.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#ifdef __GLIBC__
#include <malloc.h>
#endif

#include "_cgo_export.h"

// Positions in struct OrtApi, a function table that only grows at its end. cgo cannot include the binding's copy of
// onnxruntime_c_api.h, because it is in another module.
enum {
	GetErrorCode = 1,
	GetErrorMessage = 2,
	CreateEnvWithCustomLogger = 4,
	Run = 9,
	SessionGetInputCount = 30, // this and the next two are each followed by the same call for RX_OUTPUTS and RX_OPTIONAL
	SessionGetInputTypeInfo = 33,
	SessionGetInputName = 36,
	CreateTensorAsOrtValue = 48,
	CreateTensorWithDataAsOrtValue = 49,
	GetTensorMutableData = 51,
	GetStringTensorDataLength = 53,
	GetStringTensorContent = 54,
	CastTypeInfoToTensorInfo = 55,
	GetOnnxTypeFromTypeInfo = 56,
	GetTensorElementType = 60,
	GetDimensionsCount = 61,
	GetDimensions = 62,
	AllocatorFree = 76,
	GetAllocatorWithDefaultOptions = 78,
	ReleaseStatus = 93,
	ReleaseValue = 96,
	ReleaseTypeInfo = 98,
	GetAvailableProviders = 125,
	ReleaseAvailableProviders = 126,
	GetResizedStringTensorElementBuffer = 252,
	HasShape = 390,
	Session_GetEpGraphAssignmentInfo = 407,
	EpAssignedSubgraph_GetEpName = 408,
	EpAssignedSubgraph_GetNodes = 409,
	EpAssignedNode_GetOperatorType = 412,
	GetTensorElementTypeAndShapeDataReference = 414,
};

enum { API_VERSION = 31 }; // the version that the binding requests
enum { TENSOR = 1, STRING = 8, WARNING = 2 };

typedef struct {
	const void *(*api)(uint32_t version);
	const char *(*version)(void);
} api_base;

static void *const *api;
static void *allocator;

// CALL calls a function that returns a status, with arguments of the right types: pointers, size_t, int64_t.
#define CALL(f, types, ...) ((void *(*) types)api[f])(__VA_ARGS__)
#define RELEASE(f, p) ((void (*)(void *))api[f])(p)
#define TRY(call) \
	do { \
		void *status_ = (call); \
		if (status_) return status_; \
	} while (0)
#define TRY_OR(label, call) \
	do { \
		if ((status = (call))) goto label; \
	} while (0)

typedef void (*logger)(void *, int, const char *, const char *, const char *, const char *);

static void log_line(void *param, int severity, const char *category, const char *id, const char *where, const char *message) {
	(void)param, (void)id, (void)where;
	rxLog(severity, (char *)category, (char *)message);
}

// The C++ library calls __newlocale to load a locale, and this definition takes precedence over glibc's. The operator
// StringNormalizer, which TF-IDF models use, asks for en_US.UTF-8 by default. Servers and containers seldom have it, but
// they have C.UTF-8, whose case conversion is the same. Unlike LOCPATH, this needs no writable directory and does not
// hide the host's other locales.
locale_t __newlocale(int categories, const char *name, locale_t base) {
	locale_t found = newlocale(categories, name, base);
	if (!found && name && strcmp(name, "en_US.UTF-8") == 0) found = newlocale(categories, "C.UTF-8", base);
	return found;
}

int rx_telemetry_off(void) {
	const char *v = getenv("ORT_DISABLE_TELEMETRY");
	return v && strcmp(v, "1") == 0;
}

// rx_load loads the library and creates its process-wide environment with our logger. It returns NULL, or a message
// that the caller frees.
char *rx_load(const char *path) {
	if (!rx_telemetry_off()) return strdup("ORT_DISABLE_TELEMETRY is not set to 1");
	void *handle = dlopen(path, RTLD_NOW | RTLD_LOCAL);
	if (!handle) return strdup(dlerror());
	const api_base *(*get)(void) = (const api_base *(*)(void))dlsym(handle, "OrtGetApiBase");
	if (!get) {
		dlclose(handle);
		return strdup("it has no function OrtGetApiBase, so it is not ONNX Runtime");
	}
	const api_base *base = get();
	const char *version = base->version();
	unsigned minor = 0;
	if (sscanf(version, "1.%u", &minor) != 1 || minor < API_VERSION) {
		char text[128];
		snprintf(text, sizeof text, "ONNX Runtime %.32s is too old: 1.%d or newer is needed", version, API_VERSION);
		dlclose(handle);
		return strdup(text);
	}
	api = base->api(API_VERSION);
	if (!api) return strdup("it does not provide the required C API");
	void *env = NULL; // never released
	void *status = CALL(CreateEnvWithCustomLogger, (logger, void *, int, const char *, void **),
		log_line, NULL, WARNING, "rxvision", &env);
	if (!status) status = CALL(GetAllocatorWithDefaultOptions, (void **), &allocator);
	return status ? rx_error(status, NULL) : NULL;
}

// rx_error releases a status and returns its message. The caller must free the message.
char *rx_error(void *status, int *code) {
	if (code) *code = ((int (*)(void *))api[GetErrorCode])(status);
	char *text = strdup(((const char *(*)(void *))api[GetErrorMessage])(status));
	RELEASE(ReleaseStatus, status);
	return text;
}

// text is a buffer that accumulates lines of output.
typedef struct {
	char *start;
	size_t size;
	FILE *file;
} text;

static void begin(text *t) { t->file = open_memstream(&t->start, &t->size); }

static char *end(text *t) {
	fclose(t->file);
	return t->start;
}

// rx_providers returns the providers that the library was built with, one per line. The caller frees the text.
void *rx_providers(char **lines) {
	char **names = NULL;
	int n = 0;
	text t;
	TRY(CALL(GetAvailableProviders, (char ***, int *), &names, &n));
	begin(&t);
	for (int i = 0; i < n; i++) fprintf(t.file, "%s\n", names[i]);
	*lines = end(&t);
	return CALL(ReleaseAvailableProviders, (char **, int), names, n);
}

// rx_nodes returns one "provider operator" line per node. The caller frees the text.
void *rx_nodes(void *session, char **lines) {
	void *const *parts = NULL, *const *nodes = NULL, *status = NULL;
	size_t n_parts = 0, n_nodes = 0;
	const char *provider, *operator;
	text t;
	TRY(CALL(Session_GetEpGraphAssignmentInfo, (void *, void *const **, size_t *), session, &parts, &n_parts));
	begin(&t);
	for (size_t i = 0; i < n_parts; i++) {
		TRY_OR(done, CALL(EpAssignedSubgraph_GetEpName, (void *, const char **), parts[i], &provider));
		TRY_OR(done, CALL(EpAssignedSubgraph_GetNodes, (void *, void *const **, size_t *), parts[i], &nodes, &n_nodes));
		for (size_t j = 0; j < n_nodes; j++) {
			TRY_OR(done, CALL(EpAssignedNode_GetOperatorType, (void *, const char **), nodes[j], &operator));
			fprintf(t.file, "%s %s\n", provider, operator);
		}
	}
done:
	*lines = end(&t);
	return status;
}

static void *read_port(void *session, int list, size_t i, rx_port *p) {
	void *type = NULL, *status = NULL;
	const void *info = NULL;
	char *name = NULL;
	size_t rank = 0;
	int kind = 0;
	TRY(CALL(SessionGetInputName + list, (void *, size_t, void *, char **), session, i, allocator, &name));
	p->name = strdup(name);
	TRY(CALL(AllocatorFree, (void *, void *), allocator, name));
	TRY(CALL(SessionGetInputTypeInfo + list, (void *, size_t, void **), session, i, &type));
	TRY_OR(done, CALL(GetOnnxTypeFromTypeInfo, (void *, int *), type, &kind));
	p->kind = kind;
	if (kind != TENSOR) goto done;
	TRY_OR(done, CALL(CastTypeInfoToTensorInfo, (void *, const void **), type, &info));
	TRY_OR(done, CALL(GetTensorElementType, (const void *, int *), info, &p->type));
	TRY_OR(done, CALL(GetDimensionsCount, (const void *, size_t *), info, &rank));
	if (rank > 0 && rank <= RX_MAX_RANK)
		TRY_OR(done, CALL(GetDimensions, (const void *, int64_t *, size_t), info, p->shape, rank));
	p->rank = rank;
	// A tensor without dimensions is either a scalar or of unknown rank.
	if (rank == 0 && !((_Bool (*)(const void *))api[HasShape])(info)) p->rank = -1;
done:
	RELEASE(ReleaseTypeInfo, type);
	return status;
}

void *rx_ports(void *session, int list, rx_port **ports, size_t *count) {
	TRY(CALL(SessionGetInputCount + list, (void *, size_t *), session, count));
	*ports = calloc(*count + 1, sizeof **ports);
	for (size_t i = 0; i < *count; i++) TRY(read_port(session, list, i, &(*ports)[i]));
	return NULL;
}

void rx_free_ports(rx_port *ports, size_t count) {
	for (size_t i = 0; ports && i < count; i++) free((char *)ports[i].name);
	free(ports);
}

// rx_new_call allocates the reusable arguments of a run. It borrows session, options and memory.
rx_call *rx_new_call(void *session, void *options, void *memory, size_t n_in, size_t n_out) {
	rx_call *c = calloc(1, sizeof *c);
	c->session = session;
	c->options = options;
	c->memory = memory;
	c->n_in = n_in;
	c->in = calloc(n_in + n_out + 1, sizeof *c->in);
	c->out = c->in + n_in;
	c->names = calloc(n_in + n_out + 1, sizeof *c->names);
	c->values = calloc(n_in + n_out + 1, sizeof *c->values);
	return c;
}

void rx_free_call(rx_call *c) {
	free(c->in);
	free(c->names);
	free(c->values);
	free(c);
}

// make_input creates the value of an input. Numbers are used in place and strings are copied. The caller has checked
// the number of strings and their lengths.
static void *make_input(void *memory, const rx_tensor *t, void **value) {
	static char nothing[8];
	if (t->type != STRING)
		return CALL(CreateTensorWithDataAsOrtValue, (void *, void *, size_t, const int64_t *, size_t, int, void **),
			memory, t->size ? t->data : nothing, t->size, t->shape, t->rank, t->type, value);
	TRY(CALL(CreateTensorAsOrtValue, (void *, const int64_t *, size_t, int, void **),
		allocator, t->shape, t->rank, t->type, value));
	const char *p = t->data;
	for (size_t i = 0; i < t->count; i++) {
		uint32_t length;
		char *buffer;
		memcpy(&length, p, sizeof length);
		p += sizeof length;
		TRY(CALL(GetResizedStringTensorElementBuffer, (void *, size_t, size_t, char **), *value, i, length, &buffer));
		memcpy(buffer, p, length);
		p += length;
	}
	return NULL;
}

// width is the element size in bytes, indexed by ONNXTensorElementDataType. It is 0 for types that the protocol lacks.
static const unsigned char width[] = {0, 4, 1, 1, 2, 2, 4, 8, 0, 1, 2, 8, 4, 8, 0, 0, 2};

// read_output fills t from an output's OrtValue.
static void *read_output(void *value, rx_tensor *t) {
	const int64_t *shape = NULL;
	size_t rank = 0;
	TRY(CALL(GetTensorElementTypeAndShapeDataReference, (const void *, int *, const int64_t **, size_t *),
		value, &t->type, &shape, &rank));
	t->rank = rank;
	if (rank > 0 && rank <= RX_MAX_RANK) memcpy(t->shape, shape, rank * sizeof *shape);
	t->count = 1;
	for (int i = 0; i < t->rank && i < RX_MAX_RANK; i++) t->count *= t->shape[i];
	if (t->type == STRING) return CALL(GetStringTensorDataLength, (const void *, size_t *), value, &t->size);
	t->size = t->count * (t->type < (int)sizeof width ? width[t->type] : 0);
	return CALL(GetTensorMutableData, (void *, void **), value, &t->data);
}

// rx_flush_subnormals sets whether the calling thread treats subnormal numbers as zero, and returns the old setting.
// ARM's processors compute them at full speed, and ONNX Runtime's own threads never flush them there.
int rx_flush_subnormals(int on) {
#ifdef __x86_64__
	const unsigned ftz_daz = 0x8040, mode = __builtin_ia32_stmxcsr();
	__builtin_ia32_ldmxcsr(on ? mode | ftz_daz : mode & ~ftz_daz);
	return (mode & ftz_daz) != 0;
#else
	(void)on;
	return 0;
#endif
}

// rx_trim returns the free pages of the C heap to the system.
void rx_trim(void) {
#ifdef __GLIBC__
	malloc_trim(0);
#endif
}

// rx_run runs the model on the first n_in entries of c->in and fills the first n_out entries of c->out. On success the
// caller owns their values.
void *rx_run(rx_call *c, size_t n_in, size_t n_out) {
	void *status = NULL, **outputs = c->values + c->n_in;
	memset(c->values, 0, (c->n_in + n_out) * sizeof *c->values);
	for (size_t i = 0; !status && i < n_in; i++) status = make_input(c->memory, &c->in[i], &c->values[i]);
	int flushed = rx_flush_subnormals(c->flush);
	if (!status)
		status = CALL(Run, (void *, void *, const char **, void **, size_t, const char **, size_t, void **),
			c->session, c->options, c->names, c->values, n_in, c->names + c->n_in, n_out, outputs);
	rx_flush_subnormals(flushed);
	for (size_t i = 0; !status && i < n_out; i++) status = read_output(outputs[i], &c->out[i]);
	rx_release(c->values, status ? c->n_in + n_out : n_in);
	return status;
}

// rx_strings writes the length-prefixed elements of a string tensor to dst, which must hold size + 4 * count bytes.
void *rx_strings(const void *value, size_t size, size_t count, char *dst) {
	char *text = malloc(size + 1);
	size_t *offsets = calloc(count + 1, sizeof *offsets);
	void *status = CALL(GetStringTensorContent, (const void *, void *, size_t, size_t *, size_t),
		value, text, size, offsets, count);
	offsets[count] = size;
	for (size_t i = 0; !status && i < count; i++) {
		uint32_t length = offsets[i + 1] - offsets[i];
		memcpy(dst, &length, sizeof length);
		memcpy(dst + sizeof length, text + offsets[i], length);
		dst += sizeof length + length;
	}
	free(text);
	free(offsets);
	return status;
}

// rx_release releases the values that are not NULL.
void rx_release(void **values, size_t n) {
	for (size_t i = 0; i < n; i++)
		if (values[i]) RELEASE(ReleaseValue, values[i]);
}
