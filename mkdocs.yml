site_name: Trimaran
site_description: A durable message queue, replicated with Raft
strict: true
use_directory_urls: false
exclude_docs: /generate/
hooks: [docs/generate/site_hooks.py]

theme:
  name: material
  font: false  # system fonts: none are fetched from other hosts
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]

extra_css: [site.css]

markdown_extensions:
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.superfences:
      custom_fences:
        - name: diagram  # plain text that must not wrap; it needs no script
          class: diagram
          format: !!python/name:pymdownx.superfences.fence_code_format

# In strict mode, every warning fails the build.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Start:
      - start/quickstart.md
      - start/webhooks.md
      - start/docker.md
      - start/examples.md
      - start/concepts.md
      - start/guarantees.md
      - start/comparison.md
  - Use:
      - use/queues.md
      - use/http.md
      - use/streams.md
      - use/push.md
      - use/lost-consumers.md
      - use/ordering.md
      - use/dead-letters.md
      - use/message-lifetime.md
      - use/topics.md
      - use/filters.md
      - use/schedules.md
      - use/transactions.md
      - use/request-reply.md
      - use/large-payloads.md
      - use/producers-and-consumers.md
      - use/python.md
      - use/tasks.md
      - use/workers.md
      - use/workflows.md
      - use/outbox.md
      - use/testing.md
      - use/typescript.md
      - use/writing-a-client.md
      - use/sqs.md
      - use/sns.md
      - use/migrating.md
      - use/celery-migration.md
      - Integrations:
          - use/adapters.md
          - use/celery.md
          - use/dramatiq.md
          - use/taskiq.md
          - use/django.md
          - use/fastapi.md
          - use/laravel.md
          - use/spring.md
          - use/sqs-consumer.md
          - use/keda.md
          - use/terraform.md
  - Operate:
      - operate/install.md
      - operate/deploy.md
      - operate/containers.md
      - operate/kubernetes.md
      - operate/load-balancers.md
      - operate/tls.md
      - operate/encryption.md
      - operate/access-keys.md
      - operate/single-sign-on.md
      - operate/quotas.md
      - operate/definitions.md
      - operate/checklist.md
      - operate/monitoring.md
      - operate/console.md
      - operate/membership.md
      - operate/scaling.md
      - operate/backup.md
      - operate/recovery.md
      - operate/upgrading.md
      - operate/runbooks.md
  - Reference:
      - reference/configuration.md
      - reference/cli.md
      - reference/http-api.md
      - reference/stream.md
      - reference/python-api.md
      - reference/queue-settings.md
      - reference/errors.md
      - reference/limits.md
      - reference/metrics.md
      - reference/input.md
      - reference/compatibility.md
      - reference/older-releases.md
  - Internals:
      - internals/architecture.md
      - internals/replication.md
      - internals/time.md
      - internals/shards.md
      - internals/storage.md
      - internals/encryption.md
      - internals/queue-engine.md
      - internals/workflow-engine.md
      - internals/pusher.md
      - internals/backup.md
      - internals/security-model.md
      - internals/performance.md
      - internals/testing.md
      - internals/fault-injection.md
