site_name: Trimaran
site_description: A durable message queue, replicated with Raft
strict: true
use_directory_urls: false
exclude_docs: /generate/
hooks: [docs/generate/site_hooks.py]

theme:
  name: material
  font: false  # system fonts: none are fetched from other hosts
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]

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
      - Queues:
          - use/queues.md
          - use/http.md
          - use/ordering.md
          - use/retries.md
          - use/dead-letters.md
          - use/inspecting.md
          - use/batches.md
          - use/message-lifetime.md
          - use/transactions.md
          - use/lost-consumers.md
          - use/troubleshooting.md
      - Messaging patterns:
          - use/topics.md
          - use/filters.md
          - use/schedules.md
          - use/push.md
          - use/streams.md
          - use/request-reply.md
          - use/large-payloads.md
      - Python:
          - use/python.md
          - use/tasks.md
          - use/workers.md
          - use/tasks-in-production.md
          - use/workflows.md
          - use/outbox.md
          - use/testing.md
      - Python frameworks:
          - use/celery.md
          - use/dramatiq.md
          - use/taskiq.md
          - use/adapters.md
          - use/django.md
          - use/fastapi.md
      - Other languages:
          - use/typescript.md
          - reference/writing-a-client.md
      - Other tools:
          - use/sqs.md
          - use/sns.md
          - use/terraform.md
          - use/laravel.md
          - use/spring.md
          - use/sqs-consumer.md
          - use/keda.md
      - Migration:
          - use/migrating.md
          - use/celery-migration.md
  - Operate:
      - Deployment:
          - operate/install.md
          - operate/deploy.md
          - operate/containers.md
          - operate/kubernetes.md
          - operate/load-balancers.md
          - operate/definitions.md
          - operate/ownership.md
          - operate/checklist.md
      - Security:
          - operate/tls.md
          - operate/encryption.md
          - operate/access-keys.md
          - operate/single-sign-on.md
          - operate/quotas.md
      - Monitoring:
          - operate/monitoring.md
          - operate/console.md
          - operate/runbooks.md
      - Maintenance:
          - operate/membership.md
          - operate/scaling.md
          - operate/backup.md
          - operate/recovery.md
          - operate/upgrading.md
  - Reference:
      - Interfaces:
          - reference/cli.md
          - reference/http-api.md
          - reference/stream.md
          - reference/python-api.md
          - reference/errors.md
          - reference/problems.md
          - reference/metrics.md
      - Settings:
          - reference/configuration.md
          - reference/queue-settings.md
          - reference/limits.md
          - reference/input.md
      - Releases:
          - reference/compatibility.md
  - Internals:
      - Cluster:
          - internals/architecture.md
          - internals/replication.md
          - internals/time.md
          - internals/shards.md
          - internals/security-model.md
      - Components:
          - internals/storage.md
          - internals/encryption.md
          - internals/queue-engine.md
          - internals/workflow-engine.md
          - internals/pusher.md
          - internals/backup.md
      - Verification:
          - internals/performance.md
          - internals/testing.md
          - internals/fault-injection.md
